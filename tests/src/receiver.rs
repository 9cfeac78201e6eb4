//! An HTTP server on loopback that records the requests of webhooks.

use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use xsan_env::Mutex;

/// A request that was received.
#[derive(Clone, Debug)]
pub struct Received {
    /// The request line and the headers.
    pub head: String,
    /// The body.
    pub body: String,
}

/// It never responds for a path below `/hang`, and redirects from `/moved`. It ends with the process.
pub struct Receiver {
    port: u16,
    received: Arc<Mutex<Vec<Received>>>,
}

impl Receiver {
    /// Starts it on a free port.
    ///
    /// # Panics
    /// It cannot listen.
    #[must_use]
    pub fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let (port, received) = (listener.local_addr().expect("an address").port(), Arc::default());
        let log = Arc::clone(&received);
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let log = Arc::clone(&log);
                std::thread::spawn(move || serve(&stream, &log));
            }
        });
        Self { port, received }
    }

    /// The URL of a path.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("http://127.0.0.1:{}{path}", self.port)
    }

    /// The requests whose paths begin with this one.
    #[must_use]
    pub fn at(&self, path: &str) -> Vec<Received> {
        let is_for_path = |it: &&Received| it.head.split(' ').nth(1).is_some_and(|own| own.starts_with(path));
        self.received.lock().iter().filter(is_for_path).cloned().collect()
    }
}

fn serve(mut stream: &TcpStream, log: &Mutex<Vec<Received>>) -> std::io::Result<()> {
    let (mut reader, mut head, mut body) = (BufReader::new(stream), String::new(), String::new());
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    reader.by_ref().take(length.unwrap_or(0)).read_to_string(&mut body)?;
    let path = head.split(' ').nth(1).unwrap_or_default().to_owned();
    log.lock().push(Received { head, body });
    if path.starts_with("/hang") {
        return reader.read_to_end(&mut Vec::new()).map(drop);
    }
    let status = match path.split('/').nth(1) {
        Some("moved") => "307 Temporary Redirect\r\nlocation: /elsewhere",
        Some("busy") => "429 Too Many Requests\r\nretry-after: 3000",
        Some("refusing") => "413 Content Too Large",
        _ => "200 OK",
    };
    write!(stream, "HTTP/1.1 {status}\r\ncontent-length: 0\r\nconnection: close\r\n\r\n")
}

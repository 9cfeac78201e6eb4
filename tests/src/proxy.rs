//! What stands between a client and an HTTP server on this machine: requests pass, or meet a fault.
//!
//! One request a connection, read as a whole and answered as a whole: so a fault knows what it hits.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::path::{Path, PathBuf};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

/// What happens to a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The answer comes with about 200 KB/s.
    Slow,
    /// There is no answer, and the connection stays.
    Silent,
    /// There is no space for what is written.
    Full,
    /// It is refused.
    Forbidden,
    /// The packs of backups are in an archive storage class.
    Archived,
    /// The server has too much to do.
    Throttled,
    /// The connection ends in the middle of the answer.
    Cut,
    /// One byte of an object's content is another one.
    Lying,
}

/// What a slow server sends at once, and its pause after that.
const SLOW: (usize, Duration) = (64 << 10, Duration::from_millis(300));

#[derive(Default)]
struct Plan {
    fault: Option<Fault>,
    /// Numbers of the requests that it hits, of those that it can hit.
    hit: Range<u64>,
    met: u64,
}

/// Listens on loopback until it is dropped.
pub struct Proxy {
    address: SocketAddr,
    plan: Arc<Mutex<Plan>>,
    is_over: Arc<AtomicBool>,
}

impl Proxy {
    /// To the server that listens on a unix socket.
    ///
    /// # Panics
    /// There is no free port.
    #[must_use]
    pub fn to(server: PathBuf) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
        let address = listener.local_addr().expect("its address");
        let (plan, is_over) = (Arc::<Mutex<Plan>>::default(), Arc::<AtomicBool>::default());
        let (plans, ends) = (plan.clone(), is_over.clone());
        std::thread::spawn(move || {
            for client in listener.incoming().flatten().take_while(|_| !ends.load(Ordering::SeqCst)) {
                let (server, plan) = (server.clone(), plans.clone());
                // A client that has gone is not waited for.
                std::thread::spawn(move || drop(serve(client, &server, &plan)));
            }
        });
        Self { address, plan, is_over }
    }

    /// Its address, as a client is told.
    #[must_use]
    pub fn url(&self) -> String {
        format!("http://{}", self.address)
    }

    /// From now on requests with these numbers meet a fault, counted from 0 and only those that it can hit.
    pub fn fail(&self, fault: Fault, hit: Range<u64>) {
        *self.plan.lock().unwrap_or_else(PoisonError::into_inner) = Plan { fault: Some(fault), hit, met: 0 };
    }

    /// Requests since then that it could have hit.
    #[must_use]
    pub fn met(&self) -> u64 {
        self.plan.lock().unwrap_or_else(PoisonError::into_inner).met
    }
}

impl Drop for Proxy {
    fn drop(&mut self) {
        self.is_over.store(true, Ordering::SeqCst);
        // It wakes up and sees that.
        drop(TcpStream::connect(self.address));
    }
}

struct Request {
    /// With the path, as in `GET /bucket/name`.
    line: String,
    head: String,
    body: Vec<u8>,
}

impl Plan {
    fn meet(&mut self, request: &Request) -> Option<Fault> {
        let can_hit = match self.fault? {
            Fault::Full => request.line.starts_with("PUT"),
            Fault::Archived => {
                request.line.starts_with("GET")
                    && request.line.contains("/packs/")
                    && !request.line.contains("list-type=")
            }
            Fault::Lying => request.line.starts_with("GET") && !request.line.contains("list-type="),
            _ => true,
        };
        if !can_hit {
            return None;
        }
        self.met += 1;
        self.fault.filter(|_| self.hit.contains(&(self.met - 1)))
    }
}

fn serve(mut client: TcpStream, server: &Path, plan: &Mutex<Plan>) -> io::Result<()> {
    let request = read(&mut client)?;
    let fault = plan.lock().unwrap_or_else(PoisonError::into_inner).meet(&request);
    match fault {
        Some(Fault::Silent) => io::copy(&mut client, &mut io::sink()).map(drop),
        Some(Fault::Full) => refuse(&mut client, "507 Insufficient Storage", "StorageFull"),
        Some(Fault::Forbidden) => refuse(&mut client, "403 Forbidden", "AccessDenied"),
        Some(Fault::Archived) => refuse(&mut client, "403 Forbidden", "InvalidObjectState"),
        Some(Fault::Throttled) => refuse(&mut client, "503 Service Unavailable", "SlowDown"),
        None => client.write_all(&ask(server, &request)?),
        Some(Fault::Cut) => {
            let answer = ask(server, &request)?;
            client.write_all(&answer[..answer.len() / 2])
        }
        Some(Fault::Lying) => {
            let mut answer = ask(server, &request)?;
            let content = answer.windows(4).position(|end| end == b"\r\n\r\n").map_or(0, |end| end + 4);
            let middle = content + (answer.len() - content) / 2;
            answer.iter_mut().skip(middle).take(1).for_each(|byte| *byte ^= 1);
            client.write_all(&answer)
        }
        Some(Fault::Slow) => ask(server, &request)?.chunks(SLOW.0).try_for_each(|piece| {
            // tidy-allow(sleep): this is what makes it slow
            std::thread::sleep(SLOW.1);
            client.write_all(piece)
        }),
    }
}

fn read(client: &mut TcpStream) -> io::Result<Request> {
    let mut head = Vec::new();
    while !head.ends_with(b"\r\n\r\n") {
        let mut byte = [0];
        client.read_exact(&mut byte)?;
        head.push(byte[0]);
    }
    let head = String::from_utf8_lossy(&head).into_owned();
    let mut fields = head.lines().filter_map(|line| line.split_once(':'));
    let length = fields.find(|(name, _)| name.eq_ignore_ascii_case("content-length"));
    let length = length.map_or(Ok(0), |(_, length)| length.trim().parse()).map_err(io::Error::other)?;
    let mut body = vec![0; length];
    client.read_exact(&mut body)?;
    Ok(Request { line: head.lines().next().unwrap_or_default().to_owned(), head, body })
}

/// Has the server answer a request and close the connection.
fn ask(server: &Path, request: &Request) -> io::Result<Vec<u8>> {
    let mut server = UnixStream::connect(server)?;
    server.write_all(request.head.trim_end().as_bytes())?;
    server.write_all(b"\r\nConnection: close\r\n\r\n")?;
    server.write_all(&request.body)?;
    let mut answer = Vec::new();
    server.read_to_end(&mut answer)?;
    Ok(answer)
}

/// What S3 says when it does not do what it was asked.
fn refuse(client: &mut TcpStream, status: &str, code: &str) -> io::Result<()> {
    let body = format!("<?xml version=\"1.0\"?><Error><Code>{code}</Code><Message>This is a test.</Message></Error>");
    let length = body.len();
    write!(client, "HTTP/1.1 {status}\r\nContent-Length: {length}\r\nConnection: close\r\n\r\n{body}")
}

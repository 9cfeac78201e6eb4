//! Receives the cluster's notifications, and checks that every incident that was reported is also reported as resolved.

use crate::world::World;
use serde_json::Value;
use std::collections::BTreeMap;
use std::io::{BufRead, BufReader, Read, Write};
use std::net::{TcpListener, TcpStream};
use std::sync::Arc;
use xsan_benches::process::Result;
use xsan_env::Mutex;

/// The newest message of each incident.
type Newest = Mutex<BTreeMap<String, Value>>;

pub struct Receiver(Arc<Newest>);

impl Receiver {
    /// Its thread ends with the process.
    pub fn start(world: &World) -> Result<Self> {
        let (listener, newest) = (TcpListener::bind("127.0.0.1:0")?, Arc::<Newest>::default());
        let add = format!("notify add-webhook mix --url http://{}/ --delay 3s", listener.local_addr()?);
        let shared = Arc::clone(&newest);
        // A sender may be killed or frozen in the middle of a request.
        std::thread::spawn(move || {
            for stream in listener.incoming().flatten() {
                let newest = Arc::clone(&shared);
                std::thread::spawn(move || receive(&stream, &newest));
            }
        });
        world.xsan("main", 0, add).run()?;
        Ok(Self(newest))
    }

    /// Call it when the cluster is healthy.
    pub fn check(&self, world: &World) -> Result<()> {
        world.wait_for("the notification of the end of each incident", || {
            let problems = world.ask("health")?.to_string();
            let is_open =
                |(key, message): &(&String, &Value)| message["change"] != "resolved" && !problems.contains(*key);
            Ok(self.0.lock().iter().find(is_open).map(|(_, message)| message["title"].to_string()))
        })
    }
}

fn receive(mut stream: &TcpStream, newest: &Newest) -> std::io::Result<()> {
    let (mut reader, mut head) = (BufReader::new(stream), String::new());
    while reader.read_line(&mut head)? > "\r\n".len() {}
    let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok());
    let message: Value = serde_json::from_reader(reader.take(length.unwrap_or(0)))?;
    newest.lock().insert(message["incident"].as_str().unwrap_or_default().to_owned(), message);
    stream.write_all(b"HTTP/1.1 204 No Content\r\nconnection: close\r\n\r\n")
}

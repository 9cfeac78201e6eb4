//! The handshake with a client that the gateway cannot admit. It reports the reason, which a closed socket would not.

use super::handshake::{greeting, reply};
use super::proto::{OPTION_HEADER_BYTES, option, option_header, option_reply};
use std::io;
use xsan_env::Stream;

/// Longest option that is answered. An export name has at most 4096 bytes.
const OPTION_BYTES_MAX: u32 = 8 << 10;

/// Refuses every option until the client leaves. The caller limits the time.
pub(crate) async fn refuse(stream: &Stream, reason: &str) -> io::Result<()> {
    stream.write_all(&greeting()).await?;
    stream.read_exact(&mut [0; 4]).await?;
    loop {
        let mut header = [0; OPTION_HEADER_BYTES];
        stream.read_exact(&mut header).await?;
        let Some((code, length @ ..=OPTION_BYTES_MAX)) = option_header(&header) else {
            return Ok(());
        };
        stream.read_exact(&mut vec![0; length as usize]).await?;
        let kind = match code {
            option::EXPORT_NAME | option::ABORT => return Ok(()),
            option::GO | option::INFO | option::LIST | option::STARTTLS => option_reply::ERR_POLICY,
            // Clients continue without the feature, and show the message for one of the options above.
            _ => option_reply::ERR_UNSUP,
        };
        stream.write_all(&reply(code, kind, reason.as_bytes())).await?;
    }
}

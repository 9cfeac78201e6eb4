//! What an NBD server answers, as our own client reads it, in all three styles. docs/protocol/nbd.md.
//!
//! Input: the style, then the server's bytes.

use super::nbd_server::{serve, server};
use crate::streams::{block_on, speak};
use crate::{Dice, Outcome, Target, shape_of};
use xsan_env::{BufPool, OsRuntime, Stream};
use xsan_gateway::client::{Client, ClientError, Connect};
use xsan_gateway::nbd::proto::Style;

/// See the module. (An answer may have 64 MiB.)
pub const TARGET: Target = Target { name: "nbd_client", sample, run, memory_max: 80 << 20, ..Target::PLAIN };

const STYLES: [Style; 3] = [Style::Simple, Style::Structured, Style::Extended];

/// The same questions in every session, so that answers can be played back.
async fn ask(stream: Stream, style: Style) -> Result<(), ClientError> {
    let mut client = Client::connect(stream, &Connect::in_style("vm1", style)).await?;
    client.write(4096, &[7; 4096], 0).await?;
    client.command(xsan_gateway::nbd::proto::command::TRIM, 8192, 4096, 0).await?;
    client.read(0, 16384).await?;
    if client.has_status() {
        client.block_status(0, 1 << 20, 0).await?;
    }
    client.flush().await?;
    client.read(4096, 512).await?;
    client.disconnect().await
}

/// What a real server says to these questions.
fn sample(dice: &mut Dice) -> Vec<u8> {
    let style = dice.roll(STYLES.len());
    block_on(async {
        let (client, near) = Stream::memory_pair(1 << 20);
        let (far, theirs) = Stream::memory_pair(1 << 20);
        let served = OsRuntime::current().spawn("server", serve(server(&BufPool::new(0, 0)), theirs));
        let forth = async {
            let mut part = [0; 8192];
            while let Ok(count @ 1..) = near.read(&mut part).await {
                far.write_all(&part[..count]).await.ok();
            }
            far.finish_writing();
        };
        let back = async {
            let (mut said, mut part) = (vec![style as u8], [0; 8192]);
            while let Ok(count @ 1..) = far.read(&mut part).await {
                said.extend(&part[..count]);
                near.write_all(&part[..count]).await.ok();
            }
            near.finish_writing();
            said
        };
        let (asked, (), said) = tokio::join!(ask(client, STYLES[style]), forth, back);
        asked.expect("our client understands our server");
        served.join().await;
        said
    })
}

fn run(bytes: &[u8]) -> Outcome {
    let (&style, said) = bytes.split_first().unwrap_or((&0, &[]));
    block_on(async {
        let (client, server) = Stream::memory_pair(1 << 20);
        let asked = ask(client, STYLES[usize::from(style) % STYLES.len()]);
        let (asked, _) = tokio::join!(asked, speak(&server, said, Dice::new(1)));
        let shape = match &asked {
            // Which rule was broken is a text.
            Err(ClientError::Protocol(rule)) => xsan_types::crc32c(rule.as_bytes()).0.into(),
            other => shape_of(&other.as_ref().map_err(ClientError::kind)),
        };
        Outcome { accepted: asked.is_ok(), shape }
    })
}

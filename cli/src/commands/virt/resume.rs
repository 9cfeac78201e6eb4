//! Guests that were paused when their disk was away go on. Needed where libvirt does not know `<reconnect>`.

use super::{attachments, virsh};
use crate::commands::output::line;
use crate::commands::serve::Signals;
use crate::commands::{Failure, Output, fetch, output, refused};
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;
use tokio::io::{AsyncBufReadExt, BufReader, Lines};
use tokio::process::{Child, ChildStdout};
use xsan_env::{Env, os};
use xsan_host::admin::client::Client;

/// A guest that goes on may be paused again at once. It is looked at as often.
const LOOK_EVERY: Duration = Duration::from_secs(1);
/// A guest that was not paused again for so long goes on.
const QUIET_FOR: Duration = Duration::from_secs(30);
/// QEMU connects to a disk that was away again after 16 s at most.
const GOES_ON_WITHIN: Duration = Duration::from_secs(20);
/// How often a guest is looked at whose disk was connected anew.
const LOOKS: u32 = 4;
/// Pause after a failure: libvirt or the daemon of this host is away.
const AGAIN: Duration = Duration::from_secs(3);

#[derive(Serialize)]
struct Resumed {
    domain: String,
}

fn print(domains: BTreeSet<String>, output: Output) {
    for domain in domains {
        match output {
            // One document a line: a stream has no end to close a list at.
            Output::Json => output::put(&serde_json::to_string(&Resumed { domain }).unwrap_or_default()),
            Output::Text => line!("guest {domain} was paused by an I/O error and has been resumed"),
        }
    }
}

/// Those that are paused now, until they go on. One with several disks may be paused once for each.
pub(super) async fn once(client: &Client, output: Output) -> Result<(), Failure> {
    let (env, mut all) = (os::OsRuntime::current(), BTreeSet::new());
    let until = env.now().after(GOES_ON_WITHIN);
    loop {
        let resumed = resume_paused(client).await?;
        print(&resumed - &all, output);
        if resumed.is_empty() {
            return Ok(());
        }
        if env.now() > until {
            let names: Vec<String> = resumed.into_iter().collect();
            let text = format!("these guests pause again after each resume: {}", names.join(", "));
            return Err(refused("unavailable", text, "`xsan health` shows what is wrong with their volumes"));
        }
        all.extend(resumed);
        env.sleep(LOOK_EVERY).await;
    }
}

/// Lets one guest go on, if it is paused by an error or is so in a moment.
pub(super) async fn go_on(domain: &str) -> Result<(), Failure> {
    let env = os::OsRuntime::current();
    for _ in 0..LOOKS {
        if virsh::is_paused_by_error(domain).await? {
            virsh::ask(&["resume", "--domain", domain]).await?;
        }
        env.sleep(LOOK_EVERY / 2).await;
    }
    Ok(())
}

/// Those that have a volume and are paused by an I/O error go on. What they asked for is asked for again.
async fn resume_paused(client: &Client) -> Result<BTreeSet<String>, Failure> {
    let found = attachments(&fetch(client).await?.volumes).await?;
    let mut domains: BTreeSet<String> = found.into_iter().filter(|one| one.now).map(|one| one.domain).collect();
    for domain in std::mem::take(&mut domains) {
        // One that has ended meanwhile needs nothing.
        if virsh::is_paused_by_error(&domain).await.unwrap_or(false) {
            virsh::ask(&["resume", "--domain", &domain]).await?;
            domains.insert(domain);
        }
    }
    Ok(domains)
}

/// Whenever libvirt tells that something happened to a guest, until interrupted.
pub(super) async fn follow(client: &Client, output: Output) -> Result<(), Failure> {
    // To wait is what it is asked for.
    let (client, env) = (&client.clone().telling(|| {}), os::OsRuntime::current());
    let (mut signals, mut is_told) = (Signals::new()?, false);
    let resuming = async {
        loop {
            if let Err(failure) = follow_events(client, &env, output, &mut is_told).await
                && !std::mem::replace(&mut is_told, true)
            {
                failure.report(output);
            }
            env.sleep(AGAIN).await;
        }
    };
    // libvirt's program ends with this one.
    tokio::select! {
        biased;
        () = signals.wait() => Ok(()),
        () = resuming => Ok(()),
    }
}

/// Until libvirt or the daemon of this host ends. `is_told`: why they are away.
async fn follow_events(client: &Client, env: &Env, output: Output, is_told: &mut bool) -> Result<(), Failure> {
    let (_libvirt, mut events) = events()?;
    let (mut before, mut last) = (BTreeSet::new(), None);
    loop {
        let resumed = resume_paused(client).await?;
        *is_told = false;
        if !resumed.is_empty() {
            last = Some(env.now());
        }
        // One whose disk still fails is resumed again and again, and told of once.
        print(&resumed - &before, output);
        before.extend(resumed);
        // libvirt does not tell of a guest that is paused again before it knew that it went on.
        if last.is_some_and(|last| env.now().since(last) < QUIET_FOR) {
            env.sleep(LOOK_EVERY).await;
            continue;
        }
        before.clear();
        if !matches!(events.next_line().await, Ok(Some(_))) {
            return Ok(());
        }
    }
}

/// A line for each thing that happens to a guest's state. It ends when the child is dropped.
fn events() -> Result<(Child, Lines<BufReader<ChildStdout>>), Failure> {
    let mut child = virsh::start(&["event", "--event", "lifecycle", "--loop"])?;
    let stdout =
        child.stdout.take().ok_or_else(|| refused("internal", "cannot read the output of virsh".into(), ""))?;
    Ok((child, BufReader::new(stdout).lines()))
}

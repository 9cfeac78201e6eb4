//! Resumes guests that were paused because a volume was unavailable. Needed where libvirt does not know `<reconnect>`.

use crate::libvirt::{Libvirt, Order, connect};
use crate::{Error, error};
use crate::{guests, monitor};
use futures::StreamExt;
use std::collections::BTreeSet;
use std::time::Duration;
use xsan_api::client::Client;
use xsan_env::os;
use xsan_types::ErrorKind::Unavailable;

/// A resumed guest may be paused again at once, so it is checked at this interval.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// Polling ends when no guest was paused for this long.
const QUIET_PERIOD: Duration = Duration::from_secs(30);
/// QEMU reconnects to a disk after at most 16 s.
const RESUME_TIMEOUT: Duration = Duration::from_secs(20);
/// Delay after a failure: libvirt or this host's daemon is offline.
const RETRY_INTERVAL: Duration = Duration::from_secs(3);

/// Resumes the guests that are paused now, until they keep running: a guest may pause once for each of its disks.
pub async fn once(client: &Client, on_resumed: impl Fn(&String)) -> Result<(), Error> {
    let (libvirt, env, mut reported) = (&connect().await?, os::OsRuntime::current(), BTreeSet::new());
    let until = env.now().after(RESUME_TIMEOUT);
    loop {
        let resumed = resume_paused(client, libvirt).await?;
        resumed.difference(&reported).for_each(&on_resumed);
        if resumed.is_empty() {
            return Ok(());
        }
        if env.now() > until {
            let text = format!("these guests pause again after each resume: {}", Vec::from_iter(resumed).join(", "));
            let next = "`xsan health` shows what is wrong with their volumes; if data is lost, add rerror_policy='report' to \
                        the disk's <driver> and restart the guest";
            return Err(error(Unavailable, text, next));
        }
        reported.extend(resumed);
        env.sleep(POLL_INTERVAL).await;
    }
}

/// Resumes guests whenever they are paused. `on_error` is called once for each outage of libvirt or the daemon.
pub async fn follow(client: &Client, on_resumed: impl Fn(&String), on_error: impl Fn(Error)) -> ! {
    let mut is_failing = false;
    loop {
        if let Err(error) = follow_events(client, &on_resumed, &mut is_failing).await
            && !std::mem::replace(&mut is_failing, true)
        {
            on_error(error);
        }
        os::OsRuntime::current().sleep(RETRY_INTERVAL).await;
    }
}

/// Returns when libvirt or the daemon stops. Clears `is_failing` once both respond.
async fn follow_events(client: &Client, on_resumed: impl Fn(&String), is_failing: &mut bool) -> Result<(), Error> {
    let (libvirt, env) = (&connect().await?, os::OsRuntime::current());
    let mut events = libvirt.events().await?;
    let (mut reported, mut last_resume) = (BTreeSet::new(), None);
    loop {
        let resumed = resume_paused(client, libvirt).await?;
        *is_failing = false;
        if !resumed.is_empty() {
            last_resume = Some(env.now());
        }
        // A guest whose disk still fails is resumed repeatedly, but reported once.
        resumed.difference(&reported).for_each(&on_resumed);
        reported.extend(resumed);
        // libvirt sends no lifecycle event for a guest that pauses again before libvirt has seen it run.
        if last_resume.is_some_and(|last| env.now().since(last) < QUIET_PERIOD) {
            env.sleep(POLL_INTERVAL).await;
            continue;
        }
        reported.clear();
        if events.next().await.is_none() {
            return Ok(());
        }
    }
}

/// Resumes the guests that have a volume and are paused by an I/O error. QEMU then retries their requests.
async fn resume_paused(client: &Client, libvirt: &impl Libvirt) -> Result<BTreeSet<String>, Error> {
    let all = guests::attachments(libvirt, &client.status().await?).await?;
    let mut resumed = BTreeSet::new();
    for domain in BTreeSet::from_iter(all.into_iter().filter(|one| one.now && !one.missing).map(|one| one.domain)) {
        // The guest may have stopped meanwhile.
        if monitor::is_paused_by_error(libvirt, &domain).await.unwrap_or(false) {
            libvirt.order(&domain, Order::Resume).await?;
            resumed.insert(domain);
        }
    }
    Ok(resumed)
}

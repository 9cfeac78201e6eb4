//! Maps, unmaps and lists. Commands for one mapping run one at a time.

use crate::kernel::Device;
use crate::mapping::{ExportName, Mapping, Source, State, Status};
use crate::{host, io_error, server};
use rustix::process::{Pid, Signal, kill_process};
use serde::Serialize;
use std::fs::File;
use std::path::PathBuf;
use std::time::Duration;
use xsan_api::{ApiError, command};
use xsan_env::Env;
use xsan_types::ErrorKind;

/// How long a new mapping waits for its volume.
const MAP_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a device may take to grow, and a mapper to end.
const MAPPER_TIMEOUT: Duration = Duration::from_secs(15);
/// How long `unmap` waits for programs that open a device briefly, such as udev's.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(2);
/// How long the daemon may take to say whether a mapper is fenced.
const FENCE_CHECK_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How a volume is to be mapped.
#[derive(Clone, Debug)]
pub struct Request {
    /// Where it is served.
    pub source: Source,
    /// Snapshots always are.
    pub read_only: bool,
    /// Map it at every boot.
    pub persist: bool,
    /// See [`Mapping::automatic`].
    pub automatic: bool,
    /// How long to wait for another host to give the volume up. Less than a minute.
    pub patience: Duration,
}

/// A mapping, as `xsan volume mappings` shows it.
#[derive(Clone, Debug, Serialize)]
pub struct Info {
    /// The volume or snapshot.
    pub name: ExportName,
    /// The stable path.
    pub path: PathBuf,
    /// The kernel's device; `None` before the first connection.
    pub device: Option<PathBuf>,
    /// The size of the device.
    pub size: Option<u64>,
    /// The device refuses writes.
    pub read_only: bool,
    /// It is mapped at every boot.
    pub persistent: bool,
    /// Where the volume is served.
    pub source: Source,
    /// As of the last attempt to connect.
    pub state: State,
    /// Why it is not connected, and what to do.
    pub reason: Option<String>,
}

fn device_of(name: &ExportName, status: Option<&Status>) -> Option<Device> {
    Device::find(name, status?.token)
}

/// Describes a mapping; `None` if there is none.
pub fn info(name: &ExportName) -> Result<Option<Info>, ApiError> {
    let Some(Mapping { source, read_only, .. }) = name.mapping()? else { return Ok(None) };
    let status = name.status()?;
    let device = device_of(name, status.as_ref());
    let (state, reason) = match status {
        Some(status) if status.is_running() || status.state == State::Stopped => (status.state, status.reason),
        _ => {
            (State::Stopped, Some(format!("its process does not run; `{}` starts it", command!("volume map {}", name))))
        }
    };
    Ok(Some(Info {
        name: name.clone(),
        path: name.link(),
        device: device.as_ref().map(Device::path),
        size: device.as_ref().and_then(Device::size),
        read_only: device.as_ref().map_or(read_only, Device::is_read_only),
        persistent: name.is_persistent(),
        source,
        state,
        reason,
    }))
}

/// Polls until `check` has a result; `None` after `timeout`.
async fn poll<T>(env: &Env, timeout: Duration, mut check: impl FnMut() -> Option<T>) -> Option<T> {
    let wait = async {
        loop {
            match check() {
                Some(result) => return result,
                None => env.sleep(POLL_INTERVAL).await,
            }
        }
    };
    env.timeout(timeout, wait).await
}

async fn lock(env: &Env, name: &ExportName) -> Result<File, ApiError> {
    let file = name.lock_file()?;
    let locked = poll(env, 2 * MAP_TIMEOUT, || file.try_lock().ok()).await;
    let busy = || ApiError::new(ErrorKind::Unavailable, format!("another command is mapping or unmapping {name}"), "");
    locked.map(|()| file).ok_or_else(busy)
}

/// Whether a device is known to be fenced, so that its users can lose nothing more. An idle mapper may not have noticed yet.
async fn is_fenced(env: &Env, name: &ExportName) -> bool {
    let (Ok(Some(status)), Ok(Some(mapping))) = (name.status(), name.mapping()) else { return false };
    let is_listed = server::is_any_fenced(env, name, &mapping, &status.processes);
    status.state == State::Fenced || matches!(env.timeout(FENCE_CHECK_TIMEOUT, is_listed).await, Some(Ok(true)))
}

/// Checks that a new device would be hidden from LVM.
///
/// # Errors
/// It would not, or its mapping cannot be read.
pub async fn check_lvm(name: &ExportName) -> Result<(), ApiError> {
    if name.mapping()?.is_some() || !host::lvm_scans_devices().await {
        return Ok(());
    }
    Err(ApiError::new(
        ErrorKind::Invalid,
        "LVM commands on this host would find, and could change, the volume groups inside the volume",
        "add \"r|^/dev/nbd|\" at the start of global_filter in /etc/lvm/lvm.conf, or \"a|^/dev/nbd|\" if they are this host's own",
    ))
}

/// Maps a volume or snapshot. A mapping that exists is kept, and its mapper is started if necessary. It is replaced if its name now
/// belongs to another volume, or if it is fenced. Whoever still has a fenced device open keeps getting errors.
pub async fn map(env: &Env, name: &ExportName, request: Request) -> Result<Info, ApiError> {
    let Request { source, read_only, persist, automatic, patience } = request;
    check_lvm(name).await?;
    let identity = server::identify(env, &source, name).await.map_err(|(_, error)| error)?;
    host::load_driver().await?;
    if persist && !host::has_systemd() {
        let message = "a persistent mapping needs systemd and the unit xsan-map@.service";
        return Err(ApiError::new(ErrorKind::Invalid, message, "install XSAN's package, or omit --persist"));
    }
    let _lock = lock(env, name).await?;
    let mut mapping = Mapping { source, identity, read_only: read_only || name.is_snapshot(), automatic };
    let is_fenced = is_fenced(env, name).await;
    match name.mapping()? {
        Some(_) if is_fenced => remove(env, name, None).await?,
        Some(old) if old.identity != mapping.identity => remove(env, name, Some(CLOSE_TIMEOUT)).await?,
        Some(old) if (&old.source, old.read_only) != (&mapping.source, mapping.read_only) => {
            let message = format!("{name} is already mapped with other options");
            return Err(ApiError::new(
                ErrorKind::Exists,
                message,
                &format!("run `{}` first", command!("volume unmap {}", name)),
            ));
        }
        Some(old) => mapping.automatic &= old.automatic,
        None => {}
    }
    let was_persistent = name.is_persistent();
    name.save_mapping(&mapping, was_persistent)?;
    if let Err(error) = start(env, name, patience).await {
        // Nothing can use a device that was never ready.
        if !was_persistent && !name.status()?.is_some_and(|status| status.is_ready) {
            remove(env, name, None).await?;
        }
        return Err(error);
    }
    // The link of a running mapper may have been deleted.
    if let Some(device) = device_of(name, name.status()?.as_ref()).filter(|_| !name.link().exists()) {
        name.create_link(&device.path())?;
    }
    if persist {
        name.save_mapping(&mapping, true)?;
        host::systemctl("enable", name).await?;
    }
    info(name)?.ok_or_else(|| not_mapped(name))
}

/// Starts the mapper unless it runs, and waits for its device.
async fn start(env: &Env, name: &ExportName, patience: Duration) -> Result<(), ApiError> {
    let dead = name.status()?.filter(|status| !status.is_running());
    if dead.is_some() || name.status()?.is_none() {
        host::start_mapper(name).await?;
    }
    let current = || name.status().ok().flatten().filter(|status| Some(status) != dead.as_ref());
    let began = env.now();
    let is_decided = |status: &Status| match status.state {
        State::Waiting | State::Connected => status.is_ready,
        State::Refused => status.is_ready || env.now().since(began) >= patience,
        State::Fenced | State::Stopped => true,
    };
    let status = poll(env, MAP_TIMEOUT, || current().filter(is_decided)).await.or_else(current);
    let (reason, advice) = match status {
        Some(Status { is_ready: true, state: State::Connected | State::Waiting | State::Refused, .. }) => return Ok(()),
        Some(Status { reason: Some(reason), .. }) => (reason, String::new()),
        Some(_) => ("the cluster did not open it within a minute".to_owned(), "see `xsan health`".to_owned()),
        None => ("its process has not started".to_owned(), format!("see `journalctl -u '{}'`", host::unit(name))),
    };
    Err(ApiError::new(ErrorKind::Unavailable, format!("cannot map {name}: {reason}"), &advice))
}

fn not_mapped(name: &ExportName) -> ApiError {
    ApiError::new(ErrorKind::NotFound, format!("{name} is not mapped on this host"), "see `xsan volume mappings`")
}

/// Removes a mapping, also a persistent one. Without `force`, it fails as `invalid` if the device is in use and not fenced.
pub async fn unmap(env: &Env, name: &ExportName, force: bool) -> Result<(), ApiError> {
    // A mapping whose file is damaged can be removed too.
    if !ExportName::mapped().contains(name) {
        return Err(not_mapped(name));
    }
    let _lock = lock(env, name).await?;
    let waits_for_users = !force && !is_fenced(env, name).await;
    remove(env, name, waits_for_users.then_some(CLOSE_TIMEOUT)).await
}

/// Removes an automatic mapping that nobody has open, and that was not asked for within `grace`. Does not wait for its users.
pub async fn unmap_abandoned(env: &Env, name: &ExportName, grace: Duration) -> Result<(), ApiError> {
    let lock = name.lock_file()?;
    let is_old = lock.try_lock().is_ok() && name.age().is_some_and(|age| age >= grace);
    if is_old && name.mapping()?.is_some_and(|mapping| mapping.automatic) {
        remove(env, name, Some(Duration::ZERO)).await?;
    }
    Ok(())
}

/// `patience` is how long the users of the device may take to close it. Without it, their requests fail.
async fn remove(env: &Env, name: &ExportName, patience: Option<Duration>) -> Result<(), ApiError> {
    let status = name.status()?;
    let has_ended = || status.as_ref().is_none_or(|status| !status.is_running()).then_some(());
    if let Some(device) = device_of(name, status.as_ref()) {
        let disconnect = move || match patience {
            Some(patience) => device.disconnect_if_unused(patience),
            None => device.disconnect().map(|()| true),
        };
        if !env.blocking(disconnect).await.map_err(io_error(format!("cannot unmap {name}")))? {
            let link = name.link().display().to_string();
            let advice = format!(
                "unmount it and stop its users (see `lsblk {link}` and `fuser -vm {link}`); `{}` \
                 makes their I/O fail instead",
                command!("volume unmap {} --force", name)
            );
            return Err(ApiError::new(ErrorKind::Invalid, format!("{link} is in use"), &advice));
        }
        // It flushes the last writes.
        poll(env, MAPPER_TIMEOUT, has_ended).await;
    }
    if host::has_systemd() {
        // This also cancels a pending restart.
        host::systemctl("stop", name).await?;
    } else if let Some(pid) =
        status.as_ref().filter(|it| it.is_running()).and_then(|it| Pid::from_raw(it.pid.cast_signed().max(0)))
    {
        let _ = kill_process(pid, Signal::TERM);
        poll(env, MAPPER_TIMEOUT, has_ended).await;
    }
    if name.is_persistent() && host::has_systemd() {
        host::systemctl("disable", name).await?;
    }
    name.remove_status_and_link().and_then(|()| name.remove_mapping())
}

/// Waits until the device of a volume has this size. Returns `None` if it has no device here, and otherwise whether it has grown.
pub async fn wait_for_size(env: &Env, name: &ExportName, size: u64) -> Option<bool> {
    let device = device_of(name, name.status().ok()?.as_ref())?;
    Some(poll(env, 2 * MAPPER_TIMEOUT, || (device.size() == Some(size)).then_some(())).await.is_some())
}

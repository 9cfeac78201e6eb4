//! The mapper: the process that serves one device, from its creation until it is disconnected.

use crate::kernel::Device;
use crate::mapping::{ExportName, Mapping, State, Status};
use crate::relay::{self, Backlog, Obstacle};
use crate::server::{self, Channel};
use crate::{host, io_error};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;
use tokio::sync::watch;
use xsan_api::ApiError;
use xsan_env::process::Process;
use xsan_env::{Env, Mutex};
use xsan_types::ErrorKind;

const RETRY_AFTER: Duration = Duration::from_secs(1);
const RESIZE_AGAIN_AFTER: Duration = Duration::from_secs(10);
/// How often a mapper that is stopped tries to unmount, once a second. At shutdown, the users of the file system stop meanwhile.
const UNMOUNT_ATTEMPTS: u32 = 60;
/// How often a new socket is offered to the kernel, every 100 ms.
const RECONNECT_ATTEMPTS: u32 = 100;

struct Mapper {
    env: Env,
    name: ExportName,
    mapping: Mapping,
    status: Mutex<Status>,
    /// The size of the volume, as of the last connection.
    size: watch::Sender<Option<u64>>,
    backlog: Backlog,
    is_resizing: AtomicBool,
}

/// Serves the device of a mapping, or continues that of a mapper that has died. When `stop` completes, it unmounts the device and
/// disconnects it.
pub async fn run(env: &Env, name: ExportName, stop: impl Future<Output = ()>) -> Result<(), ApiError> {
    // Fails under systemd, which has done that already.
    let _ = rustix::process::setsid();
    let unknown = || ApiError::new(ErrorKind::NotFound, format!("{name} is not mapped"), "use `xsan volume map`");
    let (mapping, earlier) = (name.mapping()?.ok_or_else(unknown)?, name.status()?);
    if earlier.as_ref().is_some_and(Status::is_running) {
        return Err(ApiError::new(ErrorKind::Exists, format!("another process serves {name}"), ""));
    }
    let device = earlier.as_ref().and_then(|status| Device::find(&name, status.token));
    let mut status =
        earlier.filter(|_| device.is_some()).unwrap_or(Status { token: env.random(), ..Status::default() });
    status.pid = std::process::id();
    status.processes.extend(Process::with_id(status.pid.cast_signed()).map(|process| process.to_string()));
    if status.state != State::Fenced {
        (status.state, status.reason) = (State::Waiting, None);
    }
    name.save_status(&status)?;
    let mapper = Arc::new(Mapper {
        env: env.clone(),
        name,
        mapping,
        status: status.into(),
        size: watch::Sender::new(None),
        backlog: Backlog::default(),
        is_resizing: false.into(),
    });
    match mapper.serve(device, stop).await {
        Ok(()) => mapper.name.remove_status_and_link(),
        Err(error) => {
            mapper.note(State::Stopped, Some(&error));
            Err(error)
        }
    }
}

/// Gives the device of a mapping a new size. Blocks until its mapper has answered the requests in flight.
pub fn resize(name: &ExportName, bytes: u64) -> Result<(), ApiError> {
    let Some(device) = name.status()?.and_then(|status| Device::find(name, status.token)) else { return Ok(()) };
    crate::resize::in_child(&device, bytes).map_err(io_error("the kernel has refused the size"))
}

/// Makes the read whose reply the mapper withholds during a resize.
pub fn read_marker(name: &ExportName) -> Result<(), ApiError> {
    let Some(device) = name.status()?.and_then(|status| Device::find(name, status.token)) else { return Ok(()) };
    device.read_sector(relay::MARKER.0).map_err(io_error("cannot read the device"))
}

impl Mapper {
    fn update(&self, change: impl FnOnce(&mut Status)) {
        let mut status = self.status.lock();
        let before = status.clone();
        change(&mut status);
        if *status != before {
            tracing::info!(volume = %self.name, state = ?status.state, reason = status.reason, "the mapping has changed");
            if let Err(error) = self.name.save_status(&status) {
                tracing::warn!(error = error.message, "cannot record the state of the mapping");
            }
        }
    }

    fn note(&self, state: State, cause: Option<&ApiError>) {
        let reason = cause.map(|cause| match &cause.next_step {
            Some(advice) => format!("{}; {advice}", cause.message),
            None => cause.message.clone(),
        });
        self.update(|status| (status.state, status.reason) = (state, reason));
    }

    /// Returns the connection and the export's flags.
    async fn connect(self: Arc<Self>) -> Result<(Box<dyn Channel>, u16), Obstacle> {
        let Status { state, mut processes, .. } = self.status.lock().clone();
        let own = processes.pop();
        match state {
            State::Fenced => return Err(Obstacle::Fenced),
            State::Connected => self.note(State::Waiting, None),
            _ => {}
        }
        match server::connect(&self.env, &self.name, &self.mapping, &processes).await {
            Ok((channel, export)) => {
                self.size.send_replace(Some(export.size));
                let processes = Vec::from_iter(own);
                self.update(|status| *status = Status { state: State::Connected, reason: None, processes, ..*status });
                Ok((channel, export.flags))
            }
            Err((obstacle, error)) => {
                let state = match obstacle {
                    Obstacle::Unreachable => State::Waiting,
                    Obstacle::Refused => State::Refused,
                    Obstacle::Fenced => State::Fenced,
                };
                self.note(state, Some(&error));
                Err(obstacle)
            }
        }
    }

    async fn serve(self: &Arc<Self>, device: Option<Device>, stop: impl Future<Output = ()>) -> Result<(), ApiError> {
        let mut stop = pin!(stop);
        let (device, kernel, first) = match device {
            Some(device) => (device.clone(), self.continue_device(&device).await?, None),
            None => {
                let (channel, flags) = tokio::select! {
                    biased;
                    () = &mut stop => return Ok(()),
                    connected = self.connect_first() => connected,
                };
                let ((own, kernels), token) = (socket_pair()?, self.status.lock().token);
                let device = Device::create(&self.name, token, &kernels, flags);
                (device.map_err(io_error("cannot create the device"))?, own, Some(channel))
            }
        };
        let socket = kernel.as_fd().try_clone_to_owned().map_err(io_error("cannot duplicate a socket"))?;
        let (env, this) = (self.env.clone(), Arc::clone(self));
        let (ended, relay) = tokio::sync::oneshot::channel();
        // A task, so that it runs on the thread that polls the sockets.
        drop(self.env.spawn("relay", async move {
            let connect = || {
                let connected = Arc::clone(&this).connect();
                async move { connected.await.map(|(channel, _)| channel) }
            };
            let _ = ended.send(relay::run(&env, &this.backlog, kernel, first, connect).await);
        }));
        tokio::select! {
            biased;
            ended = relay => match ended {
                // The device still exists, and needs the next mapper.
                Ok(_) if self.is_resizing.load(Ordering::Relaxed) => {
                    return Err(ApiError::new(ErrorKind::Unavailable, "a request timed out while the device was resized", ""));
                }
                Ok(true) => {}
                Ok(false) => tracing::warn!(volume = %self.name, "the last writes could not be flushed"),
                Err(_) => return Err(ApiError::new(ErrorKind::Internal, "the relay has failed", "")),
            },
            failed = self.follow_size(&device, &socket) => failed?,
            failed = self.disconnect_after(stop, &device) => failed?,
        }
        Ok(())
    }

    async fn connect_first(self: &Arc<Self>) -> (Box<dyn Channel>, u16) {
        loop {
            if let Ok(connected) = Arc::clone(self).connect().await {
                return connected;
            }
            self.env.sleep(RETRY_AFTER).await;
        }
    }

    /// Gives the kernel a new socket, and returns its other end.
    async fn continue_device(&self, device: &Device) -> Result<tokio::net::UnixStream, ApiError> {
        for _ in 0..RECONNECT_ATTEMPTS {
            let (own, kernels) = socket_pair()?;
            device.reconnect(&kernels).map_err(io_error("cannot reconnect the device"))?;
            drop(kernels);
            // An empty message fails if the kernel has not kept its end.
            if rustix::io::write(&own, &[]).is_ok() {
                return Ok(own);
            }
            self.env.sleep(RETRY_AFTER / 10).await;
        }
        Err(ApiError::new(ErrorKind::Unavailable, "the kernel does not accept a new socket for the device", ""))
    }

    /// Gives the device the volume's size, and its link. Returns only with an error.
    async fn follow_size(&self, device: &Device, socket: &OwnedFd) -> Result<(), ApiError> {
        let mut sizes = self.size.subscribe();
        loop {
            let size = *sizes.borrow_and_update();
            if let Some(size) = size.filter(|size| device.size() != Some(*size)) {
                match self.resize(device, socket, size).await {
                    // The device is in use, so the relay must continue.
                    Err(error) if self.status.lock().is_ready => {
                        tracing::warn!(volume = %self.name, error = error.message, "cannot resize the device; will retry");
                        self.env.sleep(RESIZE_AGAIN_AFTER).await;
                        continue;
                    }
                    outcome => outcome?,
                }
            }
            if size.is_some() && !self.status.lock().is_ready {
                host::wait_for_udev().await;
                self.name.create_link(&device.path())?;
                self.update(|status| status.is_ready = true);
            }
            let _ = sizes.changed().await;
        }
    }

    async fn resize(&self, device: &Device, socket: &OwnedFd, bytes: u64) -> Result<(), ApiError> {
        crate::resize::run(&self.env, (&self.name, device, socket), &self.backlog, &self.is_resizing, bytes).await?;
        host::scan_partitions(device).await;
        Ok(())
    }

    /// Returns only with an error: the relay ends when the device is disconnected.
    async fn disconnect_after(&self, stop: impl Future<Output = ()>, device: &Device) -> Result<(), ApiError> {
        stop.await;
        let unmount = async {
            loop {
                host::unmount(device).await;
                let own = device.clone();
                if self.env.blocking(move || own.disconnect_if_unused(RETRY_AFTER)).await? {
                    return Ok(());
                }
            }
        };
        let unmounted = self.env.timeout(RETRY_AFTER * UNMOUNT_ATTEMPTS, unmount).await;
        let forced = || {
            tracing::warn!(volume = %self.name, "disconnecting a device that is still in use");
            device.disconnect()
        };
        unmounted.unwrap_or_else(forced).map_err(io_error("cannot disconnect the device"))?;
        std::future::pending().await
    }
}

/// The relay's end, and the kernel's.
fn socket_pair() -> Result<(tokio::net::UnixStream, UnixStream), ApiError> {
    let create = || {
        let (own, kernels) = UnixStream::pair()?;
        own.set_nonblocking(true)?;
        Ok((tokio::net::UnixStream::from_std(own)?, kernels))
    };
    create().map_err(io_error("cannot create a socket"))
}

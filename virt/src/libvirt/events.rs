//! Lifecycle and I/O error events from libvirt's library. The safe bindings have no domain events, so this calls the C interface.
//!
//! The callbacks ignore their arguments and only wake the subscriber, which then queries the guests. There is no queue to overflow,
//! and no pointer that could dangle. A process has one subscriber at a time.
#![allow(unsafe_code, reason = "callbacks of a C library")]

use super::library::Connection;
use futures::stream::{self, BoxStream, StreamExt};
use std::ffi::{c_char, c_int, c_void};
use std::mem::transmute;
use std::ptr::null_mut;
use std::sync::{Arc, Once};
use tokio::sync::Notify;
use virt::error::Error;
use virt::event::{event_register_default_impl, event_run_default_impl};
use virt_sys::{self as sys, virConnectPtr, virDomainPtr};

static EVENT: Notify = Notify::const_new();

/// Starts the thread that delivers events. Only connections that are opened afterwards use it.
pub(super) fn start_loop() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| {
        // If this fails, so does `subscribe`.
        if event_register_default_impl().is_ok() {
            std::thread::spawn(|| while event_run_default_impl().is_ok() {});
        }
    });
}

/// Registered callbacks. Each holds a reference to the connection until it is removed.
struct Subscription {
    connection: Arc<Connection>,
    callbacks: Vec<c_int>,
}

pub(super) fn subscribe(connection: Arc<Connection>) -> Result<BoxStream<'static, ()>, Error> {
    type Generic = unsafe extern "C" fn(virConnectPtr, virDomainPtr, *mut c_void);
    let pointer = connection.0.as_ptr();
    let mut subscription = Subscription { connection, callbacks: Vec::new() };
    for (event, callback) in [
        (sys::VIR_DOMAIN_EVENT_ID_LIFECYCLE, on_lifecycle as *const ()),
        (sys::VIR_DOMAIN_EVENT_ID_IO_ERROR, on_io_error as *const ()),
    ] {
        // SAFETY: the connection is open. libvirt casts the callback back to the signature of its event before it calls it.
        let id = unsafe {
            let callback = Some(transmute::<*const (), Generic>(callback));
            sys::virConnectDomainEventRegisterAny(pointer, null_mut(), event.cast_signed(), callback, null_mut(), None)
        };
        subscription.callbacks.push(checked(id)?);
    }
    // SAFETY: the connection is open.
    checked(unsafe { sys::virConnectRegisterCloseCallback(pointer, Some(on_close), null_mut(), None) })?;
    let events = stream::unfold(subscription, |subscription| async move {
        EVENT.notified().await;
        subscription.connection.0.is_alive().ok()?.then_some(((), subscription))
    });
    Ok(events.boxed())
}

fn checked(result: c_int) -> Result<c_int, Error> {
    if result < 0 { Err(Error::last_error()) } else { Ok(result) }
}

impl Drop for Subscription {
    fn drop(&mut self) {
        let pointer = self.connection.0.as_ptr();
        // SAFETY: `self` keeps the connection open. Removing a callback that is not registered only returns an error.
        unsafe {
            sys::virConnectUnregisterCloseCallback(pointer, Some(on_close));
            for id in &self.callbacks {
                sys::virConnectDomainEventDeregisterAny(pointer, *id);
            }
        }
    }
}

extern "C" fn on_lifecycle(_: virConnectPtr, _: virDomainPtr, _: c_int, _: c_int, _: *mut c_void) -> c_int {
    EVENT.notify_one();
    0
}

extern "C" fn on_io_error(
    _: virConnectPtr,
    _: virDomainPtr,
    _: *const c_char,
    _: *const c_char,
    _: c_int,
    _: *mut c_void,
) {
    EVENT.notify_one();
}

extern "C" fn on_close(_: virConnectPtr, _: c_int, _: *mut c_void) {
    EVENT.notify_one();
}

//! Freezing and thawing a guest's file systems. The crate `virt` has no bindings for them.
#![allow(unsafe_code, reason = "calls of a C library")]

use std::ffi::{c_char, c_int, c_uint};
use virt::domain::Domain;
use virt::error::Error;
use virt_sys as sys;

type Call = unsafe extern "C" fn(sys::virDomainPtr, *mut *const c_char, c_uint, c_uint) -> c_int;

pub(super) fn freeze(domain: &Domain) -> Result<u32, Error> {
    on_all(domain, sys::virDomainFSFreeze)
}

pub(super) fn thaw(domain: &Domain) -> Result<u32, Error> {
    on_all(domain, sys::virDomainFSThaw)
}

fn on_all(domain: &Domain, call: Call) -> Result<u32, Error> {
    // SAFETY: the domain outlives the call, and a null list of no mount points means all of them.
    let count = unsafe { call(domain.as_ptr(), std::ptr::null_mut(), 0, 0) };
    u32::try_from(count).map_err(|_| Error::last_error())
}

//! The calls for which the crate `virt` has no bindings.
#![allow(unsafe_code, reason = "calls of a C library")]

use crate::needs::Machine;
use std::ffi::{CString, c_char, c_int, c_uint};
use virt::connect::Connect;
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

/// Fails unless the hypervisor can provide the CPU of `machine`.
pub(super) fn compare_cpu(connect: &Connect, machine: &Machine) -> Result<(), Error> {
    let Machine { emulator, architecture, machine, kind, cpu } = machine;
    let texts = [emulator, architecture, machine, kind, cpu].map(|text| CString::new(text.as_deref()?).ok());
    let [emulator, architecture, machine, kind, cpu] =
        texts.each_ref().map(|text| text.as_ref().map_or(std::ptr::null(), |it| it.as_ptr()));
    let flags = sys::VIR_CONNECT_COMPARE_CPU_FAIL_INCOMPATIBLE;
    // SAFETY: the connection and the texts outlive the call, which checks for null pointers.
    let result = unsafe {
        sys::virConnectCompareHypervisorCPU(connect.as_ptr(), emulator, architecture, machine, kind, cpu, flags)
    };
    if result < 0 { Err(Error::last_error()) } else { Ok(()) }
}

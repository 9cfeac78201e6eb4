//! Makes a daemon's resident size follow the memory that it uses (docs/plan/hardware.md).
//!
//! Left alone, glibc creates up to eight arenas per CPU, keeps up to 64 MiB free at the end of each, and never returns free memory that
//! lies between allocations. The resident size then approaches the sum of the peaks of all arenas.
#![allow(unsafe_code)]

use crate::{BufPool, Env};
use rustix::time::{ClockId, clock_gettime};
use std::time::Duration;

/// Memory is reused without page faults for at least this long.
const RELEASE_EVERY: Duration = Duration::from_secs(5);
/// A release locks each arena in turn. In a large, fragmented heap it is repeated less often, to take at most this part of the time.
const TIME_DIVISOR: u32 = 500;

/// Sets the allocator up for so many workers. Call it before they start, so that each gets an arena of its own.
#[cfg_attr(not(target_env = "gnu"), allow(unused_variables))]
pub fn configure(workers: usize) {
    #[cfg(target_env = "gnu")]
    for (parameter, value) in [
        // The main thread and the control thread have one each. Threads for blocking work share.
        (libc::M_ARENA_MAX, i32::try_from(workers + 2).unwrap_or(i32::MAX)),
        // `malloc_trim` does not shorten the arenas of threads, so each may keep this much.
        (libc::M_TRIM_THRESHOLD, 8 << 20),
        // The setting above turns off the automatic growth of this one. Mapping every shard and segment would slow the data path.
        (libc::M_MMAP_THRESHOLD, 32 << 20),
    ] {
        // SAFETY: no memory is passed, and an invalid value is refused.
        unsafe { libc::mallopt(parameter, value) };
    }
}

/// Regularly returns the unused memory of `buffers` and of the allocator to the kernel. Runs until it is aborted.
pub async fn release_regularly(env: Env, buffers: BufPool) {
    let mut pause = RELEASE_EVERY;
    loop {
        env.sleep(pause).await;
        let buffers = buffers.clone();
        pause = RELEASE_EVERY.max(env.blocking(move || release(&buffers)).await * TIME_DIVISOR);
    }
}

/// Returns the CPU time that it took.
fn release(buffers: &BufPool) -> Duration {
    let cpu_time = || Duration::try_from(clock_gettime(ClockId::ThreadCPUTime)).unwrap_or_default();
    let began = cpu_time();
    buffers.release_unused();
    #[cfg(target_env = "gnu")]
    // SAFETY: no memory is passed, and glibc takes the locks of its arenas.
    unsafe {
        libc::malloc_trim(0);
    }
    cpu_time().saturating_sub(began)
}

#[cfg(all(test, target_env = "gnu"))]
mod tests {
    use super::*;

    /// Of the pages of these buffers. Unlike the resident size, this does not depend on other tests.
    fn resident_share(starts: &[usize], bytes: usize) -> f64 {
        let resident = |&start: &usize| {
            let mut pages = vec![0; bytes / crate::buf::ALIGN];
            // SAFETY: the kernel only looks the range up, and writes at most one byte per page. It fails if the range is unmapped.
            unsafe { libc::mincore(start as *mut libc::c_void, bytes, pages.as_mut_ptr()) };
            pages.iter().filter(|&&page| page & 1 == 1).count() * crate::buf::ALIGN
        };
        starts.iter().map(resident).sum::<usize>() as f64 / (starts.len() * bytes) as f64
    }

    #[test]
    fn free_buffers_between_used_ones_return_to_the_kernel() {
        const BYTES: usize = 64 << 10;
        let pool = BufPool::new(0, 64 << 20);
        let (unused, _used): (Vec<_>, Vec<_>) = (0..256).map(|_| (pool.get_zeroed(BYTES), pool.get(BYTES))).unzip();
        let starts: Vec<usize> = unused.into_iter().map(|buffer| buffer.as_ptr() as usize).collect();
        release(&pool);
        assert!(resident_share(&starts, BYTES) > 0.9, "they were needed since the last release");
        release(&pool);
        assert!(resident_share(&starts, BYTES) < 0.5);
    }
}

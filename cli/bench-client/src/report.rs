//! The results of a run. Field names are stable, because scripts read them.

use crate::latency::Percentiles;
use crate::workload::{Shape, Workload};
use hdrhistogram::Histogram;
use serde::Serialize;
use std::time::Duration;
use xsan_types::{Scheme, format_bytes};

/// The results of all workloads.
#[derive(Clone, Debug, Serialize)]
pub struct Report {
    /// The pool that was measured.
    pub pool: String,
    /// Its redundancy.
    pub scheme: Scheme,
    /// The policy of the volumes, if any.
    pub policy: Option<String>,
    /// The workloads that have finished.
    pub workloads: Vec<WorkloadResult>,
}

/// The results of one workload, over all its volumes.
#[derive(Clone, Debug, Serialize)]
pub struct WorkloadResult {
    /// The workload.
    pub workload: Workload,
    #[serde(flatten)]
    pub(crate) shape: Shape,
    /// It ended early, because it had used all the space that it was granted.
    pub ended_early: bool,
    /// One entry for each kind of request.
    pub operations: Vec<Measurement>,
}

/// The results of one kind of request.
#[derive(Clone, Debug, Serialize)]
pub struct Measurement {
    /// `read`, `write` or `flush`.
    pub operation: &'static str,
    /// The size of each request.
    pub request_bytes: u64,
    /// Completed requests.
    pub requests: u64,
    /// The measured time.
    pub seconds: f64,
    /// Requests per second.
    pub iops: f64,
    /// Throughput.
    pub bytes_per_second: u64,
    /// The time from sending a request to receiving its reply.
    pub latency_us: Percentiles,
}

impl Measurement {
    /// `None` if there was no request.
    pub(crate) fn of(
        operation: &'static str,
        request_bytes: u64,
        latencies: &Histogram<u64>,
        time: Duration,
    ) -> Option<Self> {
        let (latency_us, requests, seconds) = (Percentiles::of(latencies)?, latencies.len(), time.as_secs_f64());
        let iops = requests as f64 / seconds;
        let bytes_per_second = (iops * request_bytes as f64) as u64;
        Some(Self { operation, request_bytes, requests, seconds, iops, bytes_per_second, latency_us })
    }
}

impl Report {
    /// The header of [`Self::rows`].
    pub const HEADER: [&str; 9] =
        ["workload", "request", "IOPS", "throughput", "p50 ms", "p95 ms", "p99 ms", "p99.9 ms", "max ms"];
    /// The columns that hold numbers.
    pub const NUMBER_COLUMNS: [usize; 7] = [2, 3, 4, 5, 6, 7, 8];

    /// One row for each workload and kind of request.
    pub fn rows(&self) -> Vec<Vec<String>> {
        let row = |workload: Workload, measured: &Measurement| {
            let (request, throughput) = match measured.request_bytes {
                0 => (measured.operation.to_owned(), "-".to_owned()),
                bytes => (
                    format!("{} {}", format_bytes(bytes), measured.operation),
                    format!("{}/s", format_bytes(measured.bytes_per_second)),
                ),
            };
            let Percentiles { p50, p95, p99, p999, max, .. } = measured.latency_us;
            let millis = [p50, p95, p99, p999, max].map(|micros| format!("{:.2}", micros as f64 / 1000.0));
            let first = [workload.name().to_owned(), request, format!("{:.0}", measured.iops), throughput];
            first.into_iter().chain(millis).collect()
        };
        let results = self.workloads.iter();
        results.flat_map(|result| result.operations.iter().map(|measured| row(result.workload, measured))).collect()
    }
}

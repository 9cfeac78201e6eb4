//! Hosts that would not survive a restart, and their HTTPS certificates (docs/design/hosts.md#restarts-and-new-addresses).

use super::Seen;
use xsan_api::text::time_of;
use xsan_api::{HealthCode, Problem};
use xsan_cluster::report::{CertificateReport, CertificateState, Obstacle};

/// A certificate is reported in the last sixth of its lifetime, because automatic renewal usually begins in the last third.
const EXPIRING_DIVISOR: u64 = 6;
const EXPIRING_MILLIS_MAX: u64 = 14 * 86_400_000;

pub(super) fn check(seen: &Seen<'_>, found: &mut Vec<Problem>) {
    for (name, report) in seen.reports().filter_map(|(name, report)| Some((name, report.start.as_ref()?))) {
        for Obstacle { cause, remedy } in &report.obstacles {
            let message = format!("node {name} would not survive a restart: {cause}");
            found.push(HealthCode::RESTART_BLOCKED.problem(name, message, format!("before you stop {name}, {remedy}")));
        }
        found.extend(report.certificates.iter().filter_map(|it| certificate(name, it, seen.now_millis)));
    }
}

fn certificate(name: &str, CertificateReport { path, state }: &CertificateReport, now_millis: u64) -> Option<Problem> {
    let (code, fault, remedy) = match state {
        CertificateState::Unusable(reason) => (
            HealthCode::CERTIFICATE_INVALID,
            format!("cannot be loaded, so HTTPS is down or will be after the next restart: {reason}"),
            "correct the files of `admin_certificate` and `admin_key`",
        ),
        CertificateState::Loaded(periods) => {
            let renew = "renew it, including any intermediate certificate";
            let from = periods.iter().map(|period| period.0).max()?;
            let ends = periods.iter().filter(|period| is_ending(**period, now_millis)).map(|period| period.1);
            match ends.min() {
                Some(until) if until < now_millis => {
                    (HealthCode::CERTIFICATE_INVALID, format!("({path}) expired at {}", time_of(until)), renew)
                }
                _ if from > now_millis => (
                    HealthCode::CERTIFICATE_INVALID,
                    format!("({path}) is not valid before {}", time_of(from)),
                    "check the hosts' clocks, or install a certificate that is valid now",
                ),
                until => (HealthCode::CERTIFICATE_EXPIRING, format!("({path}) expires at {}", time_of(until?)), renew),
            }
        }
    };
    let advice = format!("{remedy}; {name} reads replaced files without a restart");
    Some(code.problem(name, format!("the HTTPS certificate of node {name} {fault}"), advice))
}

/// Whether a certificate has expired, or should have been renewed by now.
fn is_ending((from, until): (u64, u64), now_millis: u64) -> bool {
    until.saturating_sub(now_millis) <= (until.saturating_sub(from) / EXPIRING_DIVISOR).min(EXPIRING_MILLIS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The code for a chain whose periods are given in hours from now.
    fn code(hours: &[(i64, i64)]) -> Option<HealthCode> {
        let now: u64 = 1_800_000_000_000;
        let at = |hours: i64| now.saturating_add_signed(hours * 3_600_000);
        let state = CertificateState::Loaded(hours.iter().map(|(from, until)| (at(*from), at(*until))).collect());
        certificate("n1", &CertificateReport { path: "https.pem".into(), state }, now).map(|problem| problem.code)
    }

    #[test]
    fn each_certificate_of_a_chain_is_reported_relative_to_its_own_lifetime() {
        let (expiring, invalid) = (Some(&HealthCode::CERTIFICATE_EXPIRING), Some(&HealthCode::CERTIFICATE_INVALID));
        for (chain, expected) in [
            (&[(-1, 23)][..], None),
            (&[(-17, 7)], None),
            (&[(-21, 3)], expiring),
            (&[(-350 * 24, 15 * 24)], None),
            (&[(-352 * 24, 13 * 24)], expiring),
            (&[(-1, 23), (-352 * 24, 13 * 24)], expiring),
            (&[(-1, 23), (-24, -1)], invalid),
            (&[(1, 25)], invalid),
        ] {
            assert_eq!(code(chain).as_ref(), expected, "{chain:?}");
        }
    }
}

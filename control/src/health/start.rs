//! Hosts that would not survive a restart, and their HTTPS certificates (RFC 0070).

use xsan_api::text::time_of;
use xsan_api::{ObjectKind, Problem};
use xsan_cluster::report::{CertificateReport, CertificateState, Facts, Obstacle};

/// Automatic renewal usually begins 30 days before the end, so by now it has failed several times.
const EXPIRING_MILLIS: u64 = 14 * 86_400_000;

pub(super) fn problems(facts: &Facts, now_millis: u64) -> Vec<Problem> {
    let mut problems = Vec::new();
    for node in &facts.nodes {
        let Some(report) = node.told().and_then(|report| report.start.as_ref()) else { continue };
        let Some(name) = facts.view.nodes.get(&node.id).map(|node| node.name.as_str()) else { continue };
        let obstacles = report.obstacles.iter().map(|it| obstacle(name, it));
        let certificates = report.certificates.iter().filter_map(|it| certificate(name, it, now_millis));
        problems.extend(obstacles.chain(certificates).map(|problem| problem.about(ObjectKind::Node, [name])));
    }
    problems
}

fn obstacle(name: &str, Obstacle { cause, remedy }: &Obstacle) -> Problem {
    let message = format!("node {name} would not survive a restart: {cause}");
    Problem::new("RESTART_BLOCKED", "warning", name, message, format!("before you stop {name}, {remedy}"))
}

fn certificate(name: &str, CertificateReport { path, state }: &CertificateReport, now_millis: u64) -> Option<Problem> {
    let renew = "renew it, including any intermediate certificate";
    let (code, fault, remedy) = match *state {
        CertificateState::Unusable(ref reason) => (
            "CERTIFICATE_INVALID",
            format!("cannot be used, so HTTPS works only while the daemon still holds an earlier one: {reason}"),
            "correct the files of `admin_certificate` and `admin_key`",
        ),
        CertificateState::Loaded { until_millis, .. } if until_millis < now_millis => {
            ("CERTIFICATE_INVALID", format!("({path}) expired at {}", time_of(until_millis)), renew)
        }
        CertificateState::Loaded { from_millis, .. } if from_millis > now_millis => (
            "CERTIFICATE_INVALID",
            format!("({path}) is not valid before {}", time_of(from_millis)),
            "check the hosts' clocks, or install a certificate that is valid now",
        ),
        CertificateState::Loaded { until_millis, .. } if until_millis - now_millis < EXPIRING_MILLIS => {
            ("CERTIFICATE_EXPIRING", format!("({path}) expires at {}", time_of(until_millis)), renew)
        }
        CertificateState::Loaded { .. } => return None,
    };
    let advice = format!("{remedy}; {name} reads replaced files without a restart");
    Some(Problem::new(code, "warning", name, format!("the HTTPS certificate of node {name} {fault}"), advice))
}

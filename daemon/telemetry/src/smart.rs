//! Decodes the output of `smartctl --json` (smartmontools 7.0 and later), for ATA, SCSI and NVMe disks.

use serde_json::Value;
use xsan_api::{Smart, SmartState};

/// The most characters of a reason. Its text comes from the disk's firmware.
pub const REASON_CHARS_MAX: usize = 200;

/// The bits of the exit status for "disk failing" and "pre-failure attribute at its threshold".
const EXIT_FAILING: i32 = 1 << 3 | 1 << 4;
/// The bit of NVMe's critical warning for the temperature.
const NVME_TEMPERATURE: u64 = 1 << 1;
/// The meanings of its bits, from bit 0.
const NVME_WARNINGS: [&str; 6] = [
    "its spare capacity is below the threshold",
    "its temperature is out of range",
    "its reliability is degraded",
    "it is read-only",
    "its power-loss protection has failed",
    "its persistent memory is unreliable",
];
/// SCSI's additional sense code for warnings such as the temperature. Failure predictions have another.
const SCSI_WARNING: u64 = 0x0b;
/// The ATA attributes that count unreadable sectors. Their numbers differ between vendors.
const ATA_UNREADABLE: [&str; 2] = ["Current_Pending_Sector", "Offline_Uncorrectable"];

/// Interprets the output and the exit status, which is `None` after a signal. A disk passes only if the output says so.
pub fn decode(output: &[u8], exit_status: Option<i32>) -> Smart {
    let Ok(json @ Value::Object(_)) = serde_json::from_slice(output) else {
        return Smart::not_checked("smartctl printed no JSON; version 7.0 or later is required");
    };
    let (state, reason) = verdict(&json, exit_status);
    let printable = |reason: String| reason.chars().filter(|c| !c.is_control()).take(REASON_CHARS_MAX).collect();
    Smart { state, reason: reason.map(printable), checked_millis: None }
}

fn verdict(json: &Value, exit_status: Option<i32>) -> (SmartState, Option<String>) {
    let status = &json["smart_status"];
    let failed_now = |attribute: &&Value| attribute["when_failed"] == "now" && attribute["flags"]["prefailure"] == true;
    let failed: Vec<&str> = attributes(json).filter(failed_now).map(|it| it["name"].as_str().unwrap_or("?")).collect();
    if !failed.is_empty() {
        return (SmartState::Failing, Some(format!("{} reached the failure threshold", failed.join(", "))));
    }
    if status["passed"] == false {
        let (state, reason) = failure(status);
        return (state, Some(reason));
    }
    // Shells and wrappers use 126 and above for their own errors. The options in use never set bit 6 or 7.
    if exit_status.is_some_and(|status| (0..64).contains(&status) && status & EXIT_FAILING != 0) {
        return (SmartState::Failing, Some("smartctl's exit status reports a failing disk".to_owned()));
    }
    if status["passed"] == true {
        let warning = wear(json);
        return (if warning.is_some() { SmartState::Warning } else { SmartState::Passed }, warning);
    }
    let messages = json["smartctl"]["messages"].as_array().into_iter().flatten();
    let message = messages.filter_map(|message| message["string"].as_str()).next_back();
    (SmartState::NotChecked, Some(message.unwrap_or("smartctl reported no health status").to_owned()))
}

fn attributes(json: &Value) -> impl Iterator<Item = &Value> {
    json["ata_smart_attributes"]["table"].as_array().into_iter().flatten()
}

/// Why the health status is not "passed". `smartctl` also reports a hot disk that way, which a new disk would not help.
fn failure(status: &Value) -> (SmartState, String) {
    let state = |is_warning| if is_warning { SmartState::Warning } else { SmartState::Failing };
    if let Some(bits) = status["nvme"]["value"].as_u64() {
        let known = NVME_WARNINGS.iter().enumerate().filter(|(bit, _)| bits >> bit & 1 == 1);
        let reasons: Vec<&str> = known.map(|(_, reason)| *reason).collect();
        let reason = if reasons.is_empty() { format!("critical warning {bits:#04x}") } else { reasons.join(", ") };
        return (state(bits == NVME_TEMPERATURE), reason);
    }
    let reason = status["scsi"]["ie_string"].as_str().unwrap_or("its health self-assessment has failed");
    (state(status["scsi"]["asc"] == SCSI_WARNING), reason.to_owned())
}

/// Signs of wear on a disk that passes.
fn wear(json: &Value) -> Option<String> {
    if let Some(used) = endurance_used(json).filter(|used| *used >= 100) {
        return Some(format!("it has used {used} % of its rated endurance"));
    }
    let ata = attributes(json).filter_map(|attribute| {
        let name = attribute["name"].as_str().filter(|name| ATA_UNREADABLE.contains(name))?;
        Some((name, &attribute["raw"]["value"]))
    });
    let others = [
        ("its count of pending defects", &json["scsi_pending_defects"]["count"]),
        ("its count of media errors", &json["nvme_smart_health_information_log"]["media_errors"]),
    ];
    ata.chain(others).find_map(|(name, count)| {
        let count = count.as_u64().filter(|count| *count > 0)?;
        Some(format!("it has found unreadable sectors ({name} is {count})"))
    })
}

/// In percent. Each protocol has a field, and current versions of smartctl add a common one. The attributes of ATA are not
/// used, because vendors give the same one different meanings.
fn endurance_used(json: &Value) -> Option<u64> {
    let pages = json["ata_device_statistics"]["pages"].as_array().into_iter().flatten();
    let statistics = pages.filter_map(|page| page["table"].as_array()).flatten();
    let ata = statistics.filter(|it| it["name"] == "Percentage Used Endurance Indicator").map(|it| &it["value"]);
    let others = [
        &json["endurance_used"]["current_percent"],
        &json["nvme_smart_health_information_log"]["percentage_used"],
        &json["scsi_percentage_used_endurance_indicator"],
    ];
    ata.chain(others).filter_map(Value::as_u64).max()
}

#[cfg(test)]
mod tests {
    use super::*;
    use SmartState::{Failing, NotChecked, Passed, Warning};
    use serde_json::json;

    fn ata(name: &str, when_failed: &str, prefailure: bool, raw: u64) -> Value {
        let attribute = json!({"name": name, "when_failed": when_failed, "flags": {"prefailure": prefailure}, "raw": {"value": raw}});
        json!({"smart_status": {"passed": true}, "ata_smart_attributes": {"table": [attribute]}})
    }

    #[test]
    fn each_protocol_has_its_verdicts_and_only_an_explicit_pass_is_healthy() {
        let nvme = |bits: u64| json!({"smart_status": {"passed": bits == 0, "nvme": {"value": bits}}});
        let scsi =
            |asc: u64| json!({"smart_status": {"passed": false, "scsi": {"asc": asc, "ie_string": "text\u{1b}"}}});
        let worn =
            json!({"smart_status": {"passed": true}, "nvme_smart_health_information_log": {"percentage_used": 104}});
        let denied =
            json!({"smartctl": {"messages": [{"string": "open failed: Permission denied", "severity": "error"}]}});
        let passed = |key: &str, value: Value| json!({"smart_status": {"passed": true}, key: value});
        let statistic = json!({"name": "Percentage Used Endurance Indicator", "value": 101});
        let cases = [
            (passed("ata_device_statistics", json!({"pages": [{"table": [statistic]}]})), 0, Warning, "101 %"),
            (passed("scsi_percentage_used_endurance_indicator", json!(100)), 0, Warning, "100 %"),
            (passed("endurance_used", json!({"current_percent": 102})), 0, Warning, "102 %"),
            (passed("endurance_used", json!({"current_percent": 99})), 4, Passed, ""),
            (passed("scsi_pending_defects", json!({"count": 2})), 0, Warning, "defects is 2"),
            (passed("nvme_smart_health_information_log", json!({"media_errors": 3})), 0, Warning, "errors is 3"),
            (ata("Reallocated_Sector_Ct", "", true, 3), 0, Passed, ""),
            (ata("Airflow_Temperature_Cel", "now", false, 60), 32, Passed, ""),
            (ata("Spin_Up_Time", "past", true, 0), 32, Passed, ""),
            (ata("Reallocated_Sector_Ct", "now", true, 4000), 16, Failing, "Reallocated_Sector_Ct reached"),
            (ata("Current_Pending_Sector", "", false, 8), 0, Warning, "is 8"),
            (json!({"smart_status": {"passed": false}}), 8, Failing, "self-assessment"),
            (nvme(0), 0, Passed, ""),
            (nvme(2), 8, Warning, "temperature"),
            (nvme(6), 8, Failing, "reliability"),
            (nvme(0x40), 8, Failing, "0x40"),
            (worn, 0, Warning, "104 %"),
            (scsi(0x5d), 8, Failing, "text"),
            (scsi(0x0b), 8, Warning, "text"),
            (denied, 2, NotChecked, "Permission denied"),
            (json!({}), 0, NotChecked, "no health status"),
            (json!({}), 8, Failing, "exit status"),
            (json!({}), 127, NotChecked, "no health status"),
            (json!("passed"), 0, NotChecked, "no JSON"),
        ];
        for (output, exit_status, state, words) in cases {
            let smart = decode(output.to_string().as_bytes(), Some(exit_status));
            let reason = smart.reason.unwrap_or_default();
            assert!(smart.state == state && reason.contains(words), "{output}: {:?}, {reason}", smart.state);
            assert!(!reason.contains(char::is_control));
        }
    }
}

//! Volumes that an import, a restore or a salvage has not finished writing.

use xsan_api::{Problem, VolumeInfo};

/// A note for each running operation, and a warning for each abandoned one.
pub fn problems(volumes: &[VolumeInfo]) -> impl Iterator<Item = Problem> {
    volumes.iter().filter_map(|volume| {
        let (name, mark) = (&volume.name, volume.incomplete.as_ref()?);
        let (code, severity) =
            if mark.running == Some(true) { ("VOLUME_IMPORTING", "info") } else { ("VOLUME_INCOMPLETE", "warning") };
        Some(Problem {
            code: code.to_owned(),
            severity: severity.to_owned(),
            subject: name.clone(),
            message: mark.describe(name),
            advice: mark.advice(name),
        })
    })
}

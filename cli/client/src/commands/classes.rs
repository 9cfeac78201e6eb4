//! What the commands for pools, devices and policies share about device classes.

use super::consent::confirm;
use super::{Failure, output};
use xsan_api::client::Call;
use xsan_api::text::counted;
use xsan_api::{ClassPlan, PlannedMove};
use xsan_types::format_bytes;

/// Shows the plan of a change, and applies it after a confirmation if data moves. `call` gets the value of `dry_run`.
pub(super) async fn change<'a>(
    call: impl Fn(bool) -> Call<'a, (), ClassPlan>,
    yes: bool,
) -> Result<ClassPlan, Failure> {
    let plan = call(true).await?;
    for PlannedMove { pool, percent, bytes, devices, usable_bytes } in &plan.moves {
        let (bytes, disks, usable) = (format_bytes(*bytes), counted(*devices, "disk"), format_bytes(*usable_bytes));
        output::remark(&format!(
            "pool {pool}: {percent} % of its data moves (about {bytes}); it then has {usable} usable on {disks}"
        ));
    }
    if !plan.moves.is_empty() {
        confirm(yes, "Move this data? Guests keep running meanwhile.")?;
    }
    Ok(call(false).await?)
}

/// Ends the message of a change.
pub(super) fn progress_note(plan: &ClassPlan) -> &'static str {
    if plan.moves.is_empty() { "" } else { "; `xsan job list` shows the progress" }
}

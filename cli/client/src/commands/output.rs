//! The text form of the cluster and its objects.

use super::summary;
pub use crate::line;
pub use crate::output::*;
use xsan_api::text::{counted, time_of};
use xsan_api::{
    ClusterStatus, DeviceInfo, Event, HealthCode, Labels, MoveStatus, NodeStatus, ObjectCondition, Outlook, PoolStatus,
    Problem, RepairWait, SnapshotInfo, TokenInfo, VolumeInfo,
};
use xsan_api::{command, unusable_capacity};
use xsan_types::format_bytes;

/// `stalled` stands for lost data as well, though nothing waits then.
fn headline(status: &ClusterStatus) -> String {
    let stalls = || status.problems.iter().filter(|problem| problem.stalls());
    let is_only_loss = stalls().next().is_some() && stalls().all(Problem::is_data_loss);
    let parts = [(!is_only_loss).then_some(status.health.as_str()), status.data_alarm()];
    parts.into_iter().flatten().collect::<Vec<_>>().join(", ").to_uppercase()
}

/// The problems that the text of a state already describes, in more detail than their label.
const DESCRIBED: [HealthCode; 14] = [
    HealthCode::DATA_DAMAGED,
    HealthCode::DEVICE_FAILED,
    HealthCode::DEVICE_MISSING,
    HealthCode::NODE_DOWN,
    HealthCode::NODE_JOINING,
    HealthCode::NODE_SILENT,
    HealthCode::POOL_STALLED,
    HealthCode::POSITIONS_MISSING,
    HealthCode::POSITIONS_UNCHECKED,
    HealthCode::VOLUME_IMPORTING,
    HealthCode::VOLUME_INCOMPLETE,
    HealthCode::VOLUME_LOST,
    HealthCode::VOLUME_UNAVAILABLE,
    HealthCode::VOLUME_UNSERVED,
];

/// The state of an object with its condition.  
fn with_condition(state: String, condition: Option<&ObjectCondition>) -> String {
    let Some(ObjectCondition { code, label, .. }) = condition else { return state };
    let is_described = DESCRIBED.contains(code) && state.contains([' ', ',']) || state.contains(label.as_str());
    if is_described { state } else { format!("{state}, {label}") }
}

pub(super) fn status(status: &ClusterStatus) {
    line!("cluster {}  {}", &status.cluster[..8.min(status.cluster.len())], headline(status));
    summary::print(status);
    line!();
    narrow_rows(&status.nodes, NODES, &["shards", "journals"]);
    if let Some(classes) = status.classes.as_deref().filter(|all| all.len() > 1) {
        narrow_rows(classes, CLASSES, &[]);
    }
    narrow_rows(&status.pools, POOLS, &[]);
    if status.pools.is_empty() {
        line!("no pools; create one with `xsan pool create --ec 2+1` (needs three hosts, tolerates one failure)");
    } else if status.volumes.is_empty() {
        line!("no volumes; create one with `xsan volume create vm1 --size 100GiB`");
    } else {
        narrow_rows(&status.volumes, VOLUMES, &["stored", "address", "encrypted", "labels"]);
    }
    for progress in &status.moves {
        line!("{}", summary::wrap("", &moving(progress)));
    }
    if let Some(version) = status.feature_version {
        line!("feature version: {version}");
    }
    for address in &status.nbd {
        line!("NBD: {address}");
    }
}

const CLASSES: &[Column<xsan_api::ClassStatus>] = &[
    text("class", |it| it.name.clone()),
    number("disks", |it| it.devices.to_string()),
    number("nodes", |it| it.nodes.to_string()),
    number("used", |it| format!("{} of {}", known(it.used), format_bytes(it.capacity))),
    text("pools", |it| joined(&it.pools)),
];

/// One line about the progress of a move.
pub(super) fn moving(progress: &MoveStatus) -> String {
    let amount = match progress.total_bytes {
        0 => "moving data".to_owned(),
        total => format!("{} of {} moved", format_bytes(progress.done_bytes), format_bytes(total)),
    };
    let device = progress.device.get(..8).unwrap_or(&progress.device);
    let rest = match (&progress.waits_for, progress.eta_seconds) {
        (Some(reason), _) => format!("waiting: {reason}"),
        (None, Some(seconds)) if progress.total_bytes > 0 => {
            format!("{}/s, {} left", format_bytes(progress.rate), duration(seconds))
        }
        (None, _) if progress.is_rebuilt => "rebuilding from other devices".to_owned(),
        (None, _) => "starting".to_owned(),
    };
    let priority = progress.priority_note().map(|note| format!("; {note}")).unwrap_or_default();
    format!("pool {}: {amount} off device {device} of {}: {rest}{priority}", progress.pool, progress.node)
}

pub(super) const NODES: &[Column<NodeStatus>] = &[
    text("node", |it| it.name.clone()),
    text("state", node_state),
    number("used", |it| match it.state == "up" && it.answers {
        true => format!("{} of {}", format_bytes(it.used), format_bytes(it.capacity)),
        false => "-".to_owned(),
    }),
    number("shards", |it| or_dash(it.answers.then_some(it.shards))),
    number("journals", |it| or_dash(it.answers.then_some(it.members))),
    number("memory budget", |it| or_dash(it.memory.as_ref().map(memory_use))),
    text("metadata", |it| format!("{}{}", or_dash(it.metadata), if it.witness { " (witness)" } else { "" })),
    text("version", |it| version(it).to_owned()),
];

fn node_state(node: &NodeStatus) -> String {
    let state = match (node.failed, node.answers || node.state == "down") {
        (true, _) => format!("{} (disk failed)", node.state),
        (false, true) => node.state.clone(),
        (false, false) => format!("{} (not responding)", node.state),
    };
    with_condition(state, node.condition.as_ref())
}

fn memory_use(memory: &xsan_api::MemoryStatus) -> String {
    format!("{} of {}", format_bytes(memory.used_bytes()), format_bytes(memory.budget_bytes))
}

/// A node that responds without a version runs an older release.
fn version(node: &NodeStatus) -> &str {
    node.version.as_deref().unwrap_or(if node.answers { "unknown" } else { "-" })
}

pub(super) fn problems(problems: &[Problem]) {
    if problems.is_empty() {
        line!("healthy: no problems found");
    }
    for problem in problems {
        line!("{} {}: {}", problem.severity.as_str().to_uppercase(), problem.code, problem.message);
        line!("  {}", problem.advice);
    }
}

/// With its time in UTC: events are compared with logs.
pub(super) fn event(event: &Event) {
    line!("{}  {}", time_of(event.at_millis), event.message);
}

pub(super) fn devices(status: &ClusterStatus) {
    let row = |(node, device): (&NodeStatus, &DeviceInfo)| {
        let state = match (device.missing, device.failed) {
            (true, _) if device.state == "in" => "missing",
            (_, true) => "failed",
            _ => device.state.as_str(),
        };
        let used = if node.answers && !device.missing { format_bytes(device.used) } else { "?".to_owned() };
        vec![
            device.id.clone(),
            node.name.clone(),
            with_condition(state.to_owned(), device.condition.as_ref().filter(|_| state == device.state)),
            format!("{used} of {}", format_bytes(device.capacity)),
            device.class.clone().unwrap_or_else(|| if node.witness { "(witness)" } else { "-" }.to_owned()),
            device.cache_mode().unwrap_or("-").to_owned(),
            device.path.clone().unwrap_or_else(|| "-".to_owned()),
        ]
    };
    table(&["device", "node", "state", "used", "class", "cache", "path"], &[3], status.devices().map(row).collect());
}

pub(super) fn node(node: &NodeStatus) {
    line!("node      {} (id {})", node.name, node.id);
    line!("state     {} ({})", node.state, node.reason);
    if let Some(condition) = &node.condition {
        line!("problem   {}", condition.message);
    }
    line!("responds  {}", if node.answers { "yes" } else { "no" });
    line!("host      {}", node.host);
    line!("version   {}", version(node));
    if !node.address.is_empty() {
        line!("address   {}", node.address);
    }
    for device in &node.devices {
        let state = match (device.missing, device.failed) {
            (true, _) => ", missing",
            (_, true) => ", failed",
            _ => "",
        };
        let capacity = format_bytes(device.capacity);
        let cache = device.cache_mode().map(|mode| format!(", {mode}")).unwrap_or_default();
        match node.answers {
            true => line!("device    {} {} of {capacity}{cache}{state}", device.id, format_bytes(device.used)),
            false => line!("device    {} of {capacity}", device.id),
        }
    }
    if node.answers {
        line!("shards    {}", node.shards);
        line!("journals  {}", node.members);
    }
    if let Some(memory) = &node.memory {
        let uses = memory.uses().map(|(name, bytes)| format!("{} {}", name.replace('_', " "), format_bytes(bytes)));
        line!("memory    {} budget in use (not the resident size): {}", memory_use(memory), uses.join(", "));
    }
    if let Some(workers) = node.workers {
        line!("workers   {workers}");
    }
    if let Some(seconds) = node.maintenance_seconds {
        line!("mode      maintenance: its data is not rebuilt until it has been offline for {}", duration(seconds));
    }
    if node.witness {
        line!("role      witness: it serves no volumes, and holds data only during an outage");
    }
    if let Some(role) = node.metadata {
        line!("metadata  {role}");
    }
}

/// Bytes, if they are known.
fn known(bytes: Option<u64>) -> String {
    bytes.map_or_else(|| "unknown".to_owned(), format_bytes)
}

fn survives(pool: &PoolStatus) -> String {
    let domain = pool.failure_domain;
    let data = match pool.survives {
        Some(count) if count == pool.tolerates => counted(count, domain),
        Some(count) => format!("{} now, {} when healthy", counted(count, domain), pool.tolerates),
        None => format!("up to {} (not checked yet)", counted(pool.tolerates.saturating_sub(pool.worst_down), domain)),
    };
    match pool.quorum_survives.filter(|quorum| *quorum < pool.survives.unwrap_or(pool.tolerates)) {
        Some(quorum) => format!("{data}; quorum survives {}", counted(quorum, "host")),
        None => data,
    }
}

pub(super) fn outlook(lost: &str, outlook: &Outlook) {
    match outlook.survives {
        Some(true) => line!(
            "without {lost}, all volumes stay available, unless other disks have damage that no read or scrub has found"
        ),
        Some(false) => line!("without {lost}, the cluster is not fully available:"),
        None => line!("without {lost}, the result is not known yet"),
    }
    for reason in &outlook.reasons {
        line!("  - {reason}");
    }
    for volume in outlook.volumes.iter().filter(|volume| !volume.waits_for.is_empty()) {
        line!("volume {} would wait for {}", volume.name, volume.waits_for.join(", "));
    }
    if !outlook.moves.is_empty() {
        line!("volumes that would fail over: {}", outlook.moves.join(", "));
    }
    outlook.guests.iter().for_each(|guest| line!("{guest}"));
    match &outlook.no_rebuild {
        None => line!("the remaining nodes have enough free space to rebuild all data"),
        Some(reason) => line!("the remaining nodes could not rebuild all data: {reason}"),
    }
}

/// Only a pool without a problem is called healthy.
fn pool_state(pool: &PoolStatus) -> String {
    let label = pool.condition.as_ref().map_or("healthy", |condition| &condition.label);
    match (&pool.fault, pool.leaving_volumes) {
        (Some(fault), _) => with_condition(fault.clone(), pool.condition.as_ref()),
        (None, 0) => label.to_owned(),
        (None, count) => format!("{label}; {} migrating to another pool", counted(count, "volume")),
    }
}

fn committed(pool: &PoolStatus) -> String {
    pool.space.committed_percent.map_or_else(|| "unknown".to_owned(), |percent| format!("{percent} %"))
}

/// The volumes of an index pool and their data are counted in the row of its data pool.
fn unless_index(pool: &PoolStatus, cell: impl ToString) -> String {
    or_dash(pool.index_of.is_none().then_some(cell))
}

/// The short table of `xsan status`.
const POOLS: &[Column<PoolStatus>] = &[
    text("pool", |it| it.name.clone()),
    text("scheme", |it| it.scheme.to_string()),
    text("survives", survives),
    text("state", pool_state),
    number("volumes", |it| unless_index(it, it.volumes)),
    number("free", |it| known(it.space.free_bytes)),
    number("safe free", rebuildable_free),
];

/// What can still be written while a loss can be rebuilt.
fn rebuildable_free(pool: &PoolStatus) -> String {
    pool.space.rebuild_covers.map_or_else(|| "-".to_owned(), |_| known(pool.space.rebuildable_free_bytes))
}

/// The long table, with all figures of space usage.
pub(super) fn pool_list(pools: &[PoolStatus]) {
    const COLUMNS: &[Column<PoolStatus>] = &[
        text("pool", |it| it.name.clone()),
        text("scheme", |it| match it.class.is_some() || it.index_of.is_some() {
            true => format!("{} on {}", it.scheme, it.classes_in_text()),
            false => it.scheme.to_string(),
        }),
        text("survives", survives),
        text("state", pool_state),
        number("volumes", |it| unless_index(it, it.volumes)),
        number("committed", |it| unless_index(it, committed(it))),
        number("raw", |it| known(it.space.raw_bytes)),
        number("usable", |it| known(it.space.usable_bytes)),
        number("live", |it| unless_index(it, known(it.space.live_bytes))),
        number("saved", |it| unless_index(it, known(it.space.saved_bytes))),
        number("garbage", |it| unless_index(it, known(it.space.garbage_bytes))),
        number("free", |it| known(it.space.free_bytes)),
        number("safe free", rebuildable_free),
    ];
    rows(pools, COLUMNS);
    pools.iter().filter_map(unusable_capacity).for_each(|note| line!("{note}"));
}

pub(super) fn pool(pool: &PoolStatus) {
    let space = &pool.space;
    line!("pool       {}", pool.name);
    line!("scheme     {}", pool.scheme);
    line!("class      {}", pool.classes_in_text());
    if let Some(zones) = pool.zones_in_text() {
        line!("zones      {zones}");
    }
    line!("survives   {}", survives(pool));
    line!("state      {}", pool_state(pool));
    line!("raw        {}", known(space.raw_bytes));
    line!("reserved   {}", known(space.reserved_bytes));
    line!("unusable   {}", known(space.unusable_bytes));
    line!("usable     {}", known(space.usable_bytes));
    line!("live       {}", known(space.live_bytes));
    if let Some(bytes) = space.saved_bytes.filter(|bytes| *bytes > 0) {
        line!("saved      {} by compression", format_bytes(bytes));
    }
    line!("garbage    {}", known(space.garbage_bytes));
    line!("snapshots  {}", known(space.snapshot_bytes));
    if let Some(bytes) = space.cold_bytes.filter(|bytes| *bytes > 0) {
        line!("cold       {}: see `xsan tier status`", format_bytes(bytes));
    }
    if let Some(bytes) = space.trash_bytes.filter(|bytes| *bytes > 0) {
        line!("trash      {}: see `xsan volume trash`", format_bytes(bytes));
    }
    line!("free       {}", known(space.free_bytes));
    if let Some(unit) = space.rebuildable_loss() {
        let (free, all) = (known(space.rebuildable_free_bytes), known(space.rebuildable_bytes));
        line!("safe free  {free} of {all}, so that a lost {unit} can be rebuilt");
    } else if pool.tolerates > 0 {
        line!("safe free  not applicable: there is no spare {} or disk to rebuild onto", pool.failure_domain);
    }
    match (pool.rebuild_reserve, space.limit_bytes) {
        (_, Some(bytes)) if space.rebuildable_bytes.is_none_or(|rebuildable| rebuildable < bytes) => {
            line!("limit      {}, as before the rebuild reserve was used or has shrunk", format_bytes(bytes));
        }
        (_, Some(bytes)) => line!("limit      {}; the rest is the rebuild reserve", format_bytes(bytes)),
        (true, None) => {
            line!("limit      none yet, although the rebuild reserve is on; if that lasts a minute, see `xsan health`")
        }
        (false, None) => {}
    }
    line!("volumes    {} (total size {})", pool.volumes, known(space.volume_bytes));
    line!("committed  {} of the usable space", committed(pool));
    if let Some(bytes @ 1..) = space.space_reservation_bytes {
        line!("promised   {} in space reservations", format_bytes(bytes));
    }
    line!("on full    {}", pool.on_full);
    if pool.encrypt {
        line!("encryption required for all its volumes; see `xsan compliance`");
    }
    line!("outages    unprotected writes: {}", pool.unprotected_writes);
    if let Some(policy) = &pool.policy {
        line!("policy     {policy} (default for volumes without their own)");
    }
    match pool.rebuild_after_seconds {
        Some(seconds) => line!("rebuild    after a host or disk has been offline for {}", duration(seconds)),
        None => line!(
            "rebuild    manual only; automate it with `{}`",
            command!("pool set {} --rebuild-after 10m", pool.index_of.as_ref().unwrap_or(&pool.name))
        ),
    }
    if let Some(priority) = &pool.rebuild_priority {
        line!("priority   {priority} first during rebuilds and moves");
    }
}

pub fn tokens(tokens: &[TokenInfo]) {
    let row = |token: &TokenInfo| {
        let minutes = token.seconds_left.div_ceil(60);
        let good = if token.seconds_left == 0 { "expired".to_owned() } else { format!("{minutes} min") };
        vec![token.number.clone(), token.uses_left.to_string(), good]
    };
    table(&["token", "uses left", "expires in"], &[1, 2], tokens.iter().map(row).collect());
}

/// Short enough for a table; `xsan health` has the full reason.
fn repair_wait(wait: RepairWait) -> &'static str {
    match wait {
        RepairWait::Offline => "devices offline",
        RepairWait::NoSpace => "no free space",
        RepairWait::NoTarget => "too few devices",
        RepairWait::Held => "held by recovery",
        RepairWait::NoQuorum => "no quorum",
        RepairWait::Queued => "repair queued",
        RepairWait::Checking => "checking",
        RepairWait::NoProgress => "repair not progressing",
    }
}

/// What a volume does, and what is wrong with it.
fn volume_state(volume: &VolumeInfo) -> String {
    let state = if volume.is_replica { "replica" } else { &volume.state };
    let state = &*volume.incomplete.as_ref().map_or_else(|| state.to_owned(), |mark| mark.summary());
    let lacks = volume.lacking_places().join(", ");
    let text = match volume.redundancy.as_str() {
        "lost" if volume.loss_unconfirmed => format!("{state}, data possibly lost"),
        "lost" if state == "idle" => "data lost".to_owned(),
        "lost" => format!("{state}, has lost data"),
        "waiting" if lacks.is_empty() => "waiting for hosts".to_owned(),
        "waiting" => format!("waiting for {lacks}"),
        "unchecked" if state == "idle" && volume.reason.is_some() => "not served".to_owned(),
        "unchecked" => format!("{state}, checking"),
        "damaged" => format!("{state}, damaged on {lacks}"),
        "mending" => match volume.repair_waits {
            None => format!("{state}, repairing"),
            Some(wait) => format!("{state}, degraded ({})", repair_wait(wait)),
        },
        "lacking" if volume.repair_waits == Some(RepairWait::NoSpace) => {
            format!("{state}, degraded (no free space on {lacks})")
        }
        "lacking" => format!("{state}, degraded (missing {lacks})"),
        _ if volume.engine.as_ref().is_some_and(|engine| engine.is_paced) => format!("{state}, slowed by cleaning"),
        _ => state.to_owned(),
    };
    let single = volume
        .single_copy_bytes
        .filter(|bytes| *bytes > 0)
        .map(|bytes| format!(", {} without redundancy", format_bytes(bytes)));
    with_condition(text + &single.unwrap_or_default(), volume.condition.as_ref())
}

pub(super) fn label_list(labels: &Labels) -> String {
    Vec::from_iter(labels.pairs()).join(",")
}

/// Prints a table whose last column has the labels. That column is omitted if no item has any.
fn labelled_rows<T>(items: &[T], columns: &[Column<T>], labels: fn(&T) -> &Labels) {
    let has_labels = items.iter().any(|item| !labels(item).labels.is_empty());
    rows(items, if has_labels { columns } else { &columns[..columns.len() - 1] });
}

pub(super) fn volumes(volumes: &[VolumeInfo]) {
    labelled_rows(volumes, VOLUMES, |it| &it.labels);
}

const VOLUMES: &[Column<VolumeInfo>] = &[
    text("volume", |it| it.name.clone()),
    number("size", |it| format_bytes(it.size)),
    number("live", |it| known(it.live_bytes)),
    number("stored", |it| known(it.stored_bytes)),
    text("pool", |it| it.pool.clone()),
    text("state", volume_state),
    text("served by", |it| or_dash(it.node.as_ref())),
    number("clients", |it| match it.disconnected_clients.len() {
        0 => it.clients.to_string(),
        count => format!("{} + {count} disconnected", it.clients),
    }),
    text("address", |it| or_dash(it.address.as_ref().map(|info| &info.address))),
    text("encrypted", |it| it.encryption.in_column().to_owned()),
    text("labels", |it| label_list(&it.labels)),
];

pub(super) fn snapshots(snapshots: &[SnapshotInfo]) {
    const COLUMNS: &[Column<SnapshotInfo>] = &[
        text("snapshot", |it| format!("{}@{}", it.volume, it.name)),
        text("created", |it| time_of(it.created_millis)),
        number("size", |it| format_bytes(it.size)),
        number("reclaimable", |it| known(it.frees_bytes)),
        text("locked until", |it| or_dash(it.locked_until_millis.map(time_of))),
        text("clones", |it| joined(&it.clones)),
        text("labels", |it| label_list(&it.labels)),
    ];
    labelled_rows(snapshots, COLUMNS, |it| &it.labels);
}

pub(super) fn volume(volume: &VolumeInfo) {
    line!("volume      {} (id {})", volume.name, volume.id);
    line!("size        {} ({} bytes)", format_bytes(volume.size), volume.size);
    line!("live        {}{}", known(volume.live_bytes), if volume.live_bytes > Some(0) { " (at most)" } else { "" });
    line!("stored      {}", known(volume.stored_bytes));
    if let Some(bytes) = volume.saved_bytes.filter(|bytes| *bytes > 0) {
        line!("saved       {} by compression", format_bytes(bytes));
    }
    if volume.snapshots > 0 {
        line!("snapshots   {} ({} used only by snapshots)", volume.snapshots, known(volume.snapshot_bytes));
    }
    if let Some(rule) = volume.schedule {
        let every = duration(rule.every_seconds.into());
        let zone = volume.schedule_time_zone.as_deref().unwrap_or("UTC");
        line!("schedule    snapshot every {every}; keep {} ({zone})", rule.retention_in_text());
    }
    if let Some(cold) = volume.cold_bytes.filter(|bytes| *bytes > 0) {
        line!("cold        {} in the pool's cold tier", format_bytes(cold));
    }
    if let Some(borrowed) = volume.borrowed_bytes {
        line!("clone       shares {} with its parent", format_bytes(borrowed));
    }
    if let percent @ 1.. = volume.space_reservation_percent {
        line!("space       {} reserved ({percent} % of its size)", format_bytes(volume.space_reservation_bytes));
    }
    if let Some(quota) = volume.quota_bytes {
        line!("quota       {} of live data", format_bytes(quota));
    }
    if let Some(policy) = &volume.policy {
        line!("policy      {policy}{}", if volume.compress { " (new data is compressed)" } else { "" });
    }
    line!("pool        {}", volume.pool);
    if let Some(progress) = &volume.pool_move {
        let left = progress.left_bytes.filter(|left| *left > 0).map(|left| format!("{} ", format_bytes(left)));
        let why = progress.waits_for.as_ref().map(|why| format!(": {why}")).unwrap_or_default();
        line!("            {}still in {}{why}", left.unwrap_or_default(), progress.from.join(", "));
    }
    line!("encryption  {}", volume.encryption);
    line!("ack         {}", volume.ack);
    line!("state       {}", volume_state(volume));
    if let Some(mark) = &volume.incomplete {
        line!("            {}", mark.advice(&volume.name));
    }
    let message = volume.condition.as_ref().map(|condition| &condition.message);
    if let Some(reason) = volume.reason.as_ref().or(message.filter(|_| volume.incomplete.is_none())) {
        line!("            {reason}");
    }
    if let Some(source) = &volume.source {
        let (done, total) = (format_bytes(source.done_bytes), format_bytes(source.total_bytes));
        let location = source.location.as_deref().unwrap_or("a backup");
        line!("source      {location}; {done} of {total} copied by job {}", source.job);
    }
    if let Some(node) = &volume.node {
        line!("served by   {node}");
    }
    let shared = if volume.shared { " (shared: multiple writers allowed)" } else { "" };
    line!("clients     {}{shared}", volume.clients);
    for client in &volume.disconnected_clients {
        line!("            disconnected: {client} (id {}, attached {})", client.id, time_of(client.since_millis));
    }
    let fenced = [&volume.fenced_certificates[..], &volume.fenced_addresses].concat();
    if !fenced.is_empty() {
        line!("fenced      {} (until `xsan volume unfence`)", fenced.join(", "));
    }
    for device in &volume.mapped_devices {
        line!("mapped      {device}");
    }
    line!("generation  {}", volume.generation);
    let place = volume.node.as_ref().map_or_else(String::new, |node| format!(" (on the host of {node})"));
    line!("uri         {}{place}", volume.uri);
    if let Some(address) = &volume.address {
        let held = address
            .node
            .as_ref()
            .map_or_else(|| "not active on any node".to_owned(), |node| format!("active on {node}"));
        line!("address     {} ({held}): {}", address.address, address.uri);
        if let Some(fault) = &address.fault {
            line!("            {fault}");
        }
    }
    let Some(engine) = &volume.engine else { return };
    // A set that was made for another pool may have more.
    line!("journal     {} of {}", engine.members, counted(engine.members_wanted.max(engine.members), "member"));
    line!(
        "segments    {} sealed ({} awaiting repair), {} open",
        engine.segments,
        engine.segments_with_holes,
        engine.open_segments
    );
    line!("written     {} in {}", format_bytes(engine.write_bytes), counted(engine.writes, "write"));
    line!("read        {} in {}", format_bytes(engine.read_bytes), counted(engine.reads, "read"));
    line!("cleaning    {}", engine.cleaning_in_text());
    line!("checkpoints {}", engine.checkpoints);
}

#[cfg(test)]
mod tests {
    #[test]
    fn a_move_of_unknown_size_shows_no_figures() {
        let (pool, device, node) = ("p".into(), "d".into(), "n".into());
        let progress = super::MoveStatus { pool, device, node, rate: 1, eta_seconds: Some(0), ..Default::default() };
        assert_eq!(super::moving(&progress), "pool p: moving data off device d of n: starting");
    }

    #[test]
    fn a_printed_duration_is_accepted_as_the_same_duration() {
        for seconds in [0, 1, 60, 90, 5400, 86_401, 604_800, u32::MAX.into()] {
            let parsed = xsan_types::parse_duration(&super::duration(seconds));
            assert_eq!(parsed.map(|time| time.as_secs()), Ok(seconds));
        }
    }
}

//! The crate graph: who may depend on whom. docs/ARCHITECTURE.md draws the order of the root folders.

use serde::Deserialize;
use std::collections::BTreeSet;
use std::path::Path;
use std::process::Command;

/// The root folders, lowest first. A folder's code uses only that folder and those before it.
const FOLDERS: &[&str] = &[
    "libs",
    "erasure",
    "placement",
    "lsm-block",
    "raft-meta",
    "gateway",
    "data",
    "api",
    "virt",
    "backup",
    "daemon",
    "cli",
    "tests",
    "benches",
    "scripts",
];

/// Each crate with the workspace crates its code may use. Tests (dev-dependencies) are free, except that nothing ever
/// depends on the six at the end.
const ALLOWED: &[(&str, &[&str])] = &[
    ("xsan-types", &[]),
    ("xsan-env", &["xsan-types"]),
    // Payloads travel as env's aligned buffers: one buffer from socket to disk, no copy in between.
    ("xsan-wire", &["xsan-types", "xsan-env"]),
    ("xsan-erasure", &["xsan-types"]),
    ("xsan-placement", &["xsan-types"]),
    ("lsm-block", &["xsan-types", "xsan-env"]),
    ("xsan-pool", &["xsan-types", "xsan-env", "xsan-wire", "xsan-erasure", "xsan-placement", "lsm-block"]),
    ("xsan-node", &["xsan-types", "xsan-env", "xsan-wire", "xsan-erasure"]),
    ("raft-meta", &["xsan-types", "xsan-env", "xsan-wire", "xsan-placement"]),
    ("xsan-gateway", &["xsan-types", "xsan-env"]),
    ("xsan-objects", &["xsan-types", "xsan-env"]),
    ("xsan-backup", &["xsan-types", "xsan-env", "xsan-objects"]),
    ("xsan-tier", &["xsan-types", "xsan-env", "xsan-objects", "xsan-pool"]),
    ("xsan-api", &["xsan-types", "xsan-env", "xsan-placement", "raft-meta", "xsan-tier"]),
    ("xsan-virt", &["xsan-types", "xsan-env", "xsan-gateway", "xsan-api"]),
    ("xsan-mapper", &["xsan-types", "xsan-env", "xsan-gateway", "xsan-api"]),
    ("xsan-proxmox", &["xsan-types", "xsan-env", "xsan-gateway", "xsan-api", "xsan-mapper"]),
    (
        "xsan-backup-client",
        &["xsan-types", "xsan-env", "xsan-gateway", "xsan-backup", "xsan-api", "xsan-virt", "xsan-proxmox"],
    ),
    ("xsan-bench-client", &["xsan-types", "xsan-env", "xsan-gateway", "xsan-api"]),
    // The client commands. They come before every crate of the daemon, so they cannot reach one.
    ("xsan-terminal", &CLIENTS),
    ("xsan-cluster", &WITH_API),
    ("xsan-keys", &WITH_CLUSTER),
    // These three do not know each other.
    ("xsan-control", &WITH_CLUSTER),
    ("xsan-serving", &WITH_KEYS),
    ("xsan-storage", &WITH_CLUSTER),
    ("xsan-scheduler", &WITH_VIRT),
    ("xsan-access", &WITH_GUESTS),
    ("xsan-audit", &WITH_CLUSTER),
    ("xsan-https", &WITH_CLUSTER),
    ("xsan-telemetry", &WITH_CLUSTER),
    ("xsan-notify", &WITH_CLUSTER),
    ("xsan-replication", &WITH_SCHEDULER),
    // It is a client of the admin API, like any other.
    ("xsan-console", &["xsan-types", "xsan-env", "xsan-api"]),
    ("xsan-admin", &SERVICES),
    ("xsan-host", &DAEMON),
    ("xsan-cli", &WITH_COMMANDS),
    ("xsan-sim", &WITH_MAPPER),
    ("xsan-fuzz", &WITH_HOST),
    // Models of the protocol, not of the code: they must not be able to copy its mistakes.
    ("xsan-model", &[]),
    // It drives any release, through the command line.
    ("xsan-launcher", &[]),
    ("xsan-tests", &WITH_SIM),
    ("xsan-benches", &WITH_SIM),
    ("xtask", &[]),
];

const COMPOSED: &[&str] = &[
    "xsan-types",
    "xsan-env",
    "xsan-wire",
    "xsan-erasure",
    "xsan-placement",
    "lsm-block",
    "xsan-pool",
    "xsan-node",
    "raft-meta",
    "xsan-gateway",
    "xsan-objects",
    "xsan-backup",
    "xsan-tier",
];
const WITH_API: [&str; 14] = with(COMPOSED, &["xsan-api"]);
const CLIENTS: [&str; 11] = [
    "xsan-types",
    "xsan-env",
    "raft-meta",
    "xsan-gateway",
    "xsan-backup",
    "xsan-api",
    "xsan-virt",
    "xsan-mapper",
    "xsan-proxmox",
    "xsan-backup-client",
    "xsan-bench-client",
];
const WITH_CLUSTER: [&str; 15] = with(&WITH_API, &["xsan-cluster"]);
const COMPONENTS: [&str; 19] =
    with(&WITH_CLUSTER, &["xsan-control", "xsan-serving", "xsan-storage", "xsan-backup-client"]);
const WITH_VIRT: [&str; 20] = with(&COMPONENTS, &["xsan-virt"]);
const WITH_GUESTS: [&str; 16] = with(&WITH_CLUSTER, &["xsan-virt"]);
const WITH_KEYS: [&str; 16] = with(&WITH_CLUSTER, &["xsan-keys"]);
const WITH_SCHEDULER: [&str; 22] = with(&COMPONENTS, &["xsan-scheduler", "xsan-keys", "xsan-access"]);
const SERVICES: [&str; 29] = with(
    &COMPONENTS,
    &[
        "xsan-scheduler",
        "xsan-keys",
        "xsan-access",
        "xsan-audit",
        "xsan-https",
        "xsan-telemetry",
        "xsan-notify",
        "xsan-replication",
        "xsan-console",
        "xsan-virt",
    ],
);
const DAEMON: [&str; 30] = with(&SERVICES, &["xsan-admin"]);
const WITH_HOST: [&str; 32] = with(&DAEMON, &["xsan-host", "xsan-bench-client"]);
const WITH_MAPPER: [&str; 33] = with(&WITH_HOST, &["xsan-mapper"]);
const WITH_COMMANDS: [&str; 33] = with(&WITH_HOST, &["xsan-terminal"]);
const WITH_SIM: [&str; 37] = with(&WITH_COMMANDS, &["xsan-mapper", "xsan-cli", "xsan-sim", "xsan-launcher"]);

/// Crates at the top: nothing may depend on them. The simulator may serve `tests` and `benches`.
const TOP: &[&str] = &["xsan-sim", "xsan-fuzz", "xsan-model", "xsan-tests", "xsan-benches", "xtask"];

/// Features that break rules and make faults: for tests, never in a release.
const BROKEN: &[&str] = &["canary", "faults"];

const fn with<const N: usize>(base: &[&'static str], more: &[&'static str]) -> [&'static str; N] {
    assert!(base.len() + more.len() == N);
    let mut all = [""; N];
    let mut i = 0;
    while i < N {
        all[i] = if i < base.len() { base[i] } else { more[i - base.len()] };
        i += 1;
    }
    all
}

/// What `cargo metadata` says, cut down to what matters here.
#[derive(Deserialize)]
pub struct Metadata {
    #[serde(default)]
    workspace_root: String,
    packages: Vec<Package>,
}

#[derive(Deserialize)]
struct Package {
    name: String,
    #[serde(default)]
    manifest_path: String,
    publish: Option<Vec<String>>,
    dependencies: Vec<Dependency>,
}

#[derive(Deserialize)]
struct Dependency {
    name: String,
    kind: Option<String>,
    /// Set for dependencies inside of the workspace only.
    path: Option<String>,
    #[serde(default)]
    features: Vec<String>,
}

/// Asks cargo; without dependencies, so it needs neither network nor lock file.
pub fn metadata(root: &Path) -> Result<Metadata, String> {
    let cargo = std::env::var("CARGO").unwrap_or_else(|_| "cargo".to_owned());
    let output = Command::new(cargo)
        .args(["metadata", "--format-version", "1", "--no-deps", "--offline"])
        .current_dir(root)
        .output()
        .map_err(|error| format!("run cargo metadata: {error}"))?;
    if !output.status.success() {
        return Err(format!("cargo metadata: {}", String::from_utf8_lossy(&output.stderr).trim()));
    }
    serde_json::from_slice(&output.stdout).map_err(|error| format!("read cargo metadata: {error}"))
}

/// Every edge that is not allowed, every crate the table does not know, every crate of the table that is gone.
pub fn check(metadata: &Metadata) -> Vec<String> {
    let mut findings = Vec::new();
    for package in &metadata.packages {
        let Some((_, allowed)) = ALLOWED.iter().find(|(name, _)| *name == package.name) else {
            findings.push(format!(
                "{}: not in the crate graph of scripts/xtask/src/graph.rs; decide its edges",
                package.name
            ));
            continue;
        };
        if package.publish.as_ref().is_none_or(|registries| !registries.is_empty()) {
            findings.push(format!("{}: could be published by accident (`publish.workspace = true`)", package.name));
        }
        for dependency in &package.dependencies {
            if dependency.path.is_none() {
                continue;
            }
            let name = dependency.name.as_str();
            let is_test_only = dependency.kind.as_deref() == Some("dev");
            let is_free = is_test_only && !TOP.contains(&name);
            if !is_free && !allowed.contains(&name) {
                findings.push(format!("{}: may not depend on {name}", package.name));
            }
            let is_released = !is_test_only && !TOP.contains(&package.name.as_str());
            if is_released && dependency.features.iter().any(|feature| BROKEN.contains(&feature.as_str())) {
                findings.push(format!("{}: {name} could break rules in a release", package.name));
            }
        }
    }
    for (name, _) in ALLOWED {
        if !metadata.packages.iter().any(|package| package.name == *name) {
            findings
                .push(format!("{name}: in the crate graph of scripts/xtask/src/graph.rs, but not in the workspace"));
        }
    }
    findings
}

/// Every import against the order of [`FOLDERS`], and every crate outside of them.
pub fn check_folders(metadata: &Metadata) -> Vec<String> {
    let rank = |path: &str| {
        let path = Path::new(path).strip_prefix(&metadata.workspace_root).ok()?;
        FOLDERS.iter().position(|folder| path.starts_with(folder))
    };
    let mut findings = Vec::new();
    for Package { name, manifest_path, dependencies, .. } in &metadata.packages {
        let Some(own) = rank(manifest_path) else {
            findings.push(format!("{name}: its root folder is not in the order of scripts/xtask/src/graph.rs"));
            continue;
        };
        let in_code = dependencies.iter().filter(|dependency| dependency.kind.as_deref() != Some("dev"));
        for used in in_code.filter_map(|dependency| rank(dependency.path.as_deref()?)).filter(|used| *used > own) {
            findings.push(format!("{name}: {} may not use {}, which is above it", FOLDERS[own], FOLDERS[used]));
        }
    }
    findings
}

/// Every dependency from outside that has no line of reason in `architecture` (the text of docs/ARCHITECTURE.md).
pub fn check_reasons(metadata: &Metadata, architecture: &str) -> Vec<String> {
    let table = architecture.split_once("\n## Dependencies\n").map_or("", |(_, table)| table);
    let reasoned: BTreeSet<&str> = table
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.split_once(" |"))
        .map(|(name, _)| name.trim_matches('`'))
        .collect();
    let used: BTreeSet<&str> = metadata
        .packages
        .iter()
        .flat_map(|package| &package.dependencies)
        .filter(|dependency| dependency.path.is_none())
        .map(|dependency| dependency.name.as_str())
        .collect();
    used.difference(&reasoned)
        .map(|name| format!("docs/ARCHITECTURE.md: no reason given for the dependency {name}"))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::{ALLOWED, Metadata, TOP, check, check_folders, check_reasons};

    fn workspace(extra: &str) -> Metadata {
        let mut packages: Vec<String> = ALLOWED
            .iter()
            .filter(|(name, _)| !extra.contains(&format!("\"name\":\"{name}\",\"publish\"")))
            .map(|(name, _)| format!(r#"{{"name":"{name}","publish":[],"dependencies":[]}}"#))
            .collect();
        packages.push(extra.to_owned());
        serde_json::from_str(&format!(r#"{{"packages":[{}]}}"#, packages.join(","))).unwrap()
    }

    fn edge(from: &str, to: &str, kind: &str) -> Vec<String> {
        check(&workspace(&format!(
            r#"{{"name":"{from}","publish":[],"dependencies":[{{"name":"{to}","kind":{kind},"path":"x"}}]}}"#
        )))
    }

    #[test]
    fn an_edge_that_is_not_in_the_table_is_found() {
        assert_eq!(edge("lsm-block", "xsan-pool", "null"), ["lsm-block: may not depend on xsan-pool"]);
        assert_eq!(edge("xsan-types", "xsan-env", "\"build\""), ["xsan-types: may not depend on xsan-env"]);
        assert!(edge("xsan-pool", "lsm-block", "null").is_empty());
    }

    #[test]
    fn imports_between_root_folders_run_one_way() {
        let import = |from: &str, to: &str| {
            let package = format!(
                r#"{{"name":"a","manifest_path":"/x/{from}/Cargo.toml","dependencies":[{{"name":"b","path":"/x/{to}"}}]}}"#
            );
            check_folders(
                &serde_json::from_str(&format!(r#"{{"workspace_root":"/x","packages":[{package}]}}"#)).unwrap(),
            )
        };
        assert_eq!(import("data/a", "daemon/b"), ["a: data may not use daemon, which is above it"]);
        assert!(import("daemon/a", "data/b").is_empty() && import("data/a", "data/b").is_empty());
        assert_eq!(import("new", "libs/b").len(), 1);
    }

    #[test]
    fn tests_are_free_but_nobody_uses_the_top() {
        assert!(edge("lsm-block", "xsan-pool", "\"dev\"").is_empty());
        for top in TOP {
            assert_eq!(edge("xsan-node", top, "\"dev\""), [format!("xsan-node: may not depend on {top}")]);
        }
        assert!(edge("xsan-tests", "xsan-sim", "\"dev\"").is_empty());
    }

    #[test]
    fn no_release_can_break_rules() {
        let switched_on = |from: &str| {
            check(&workspace(&format!(
                r#"{{"name":"{from}","publish":[],"dependencies":[
                    {{"name":"xsan-env","kind":null,"path":"x","features":["faults"]}}]}}"#
            )))
        };
        assert_eq!(switched_on("xsan-cli"), ["xsan-cli: xsan-env could break rules in a release"]);
        assert!(switched_on("xsan-tests").is_empty());
    }

    #[test]
    fn an_unknown_crate_and_a_missing_one_are_found() {
        let metadata: Metadata =
            serde_json::from_str(r#"{"packages":[{"name":"x","publish":[],"dependencies":[]}]}"#).unwrap();
        let findings = check(&metadata);
        assert!(findings[0].starts_with("x: not in the crate graph"));
        assert_eq!(findings.len(), 1 + ALLOWED.len());
    }

    #[test]
    fn the_table_has_no_cycle() {
        // Each crate uses only crates that come before it.
        for (position, (name, uses)) in ALLOWED.iter().enumerate() {
            for used in *uses {
                let found = ALLOWED.iter().position(|(other, _)| other == used).unwrap();
                assert!(found < position, "{name} uses {used}, which comes later");
            }
        }
    }

    #[test]
    fn the_client_commands_cannot_reach_the_daemon() {
        let mut reached = vec!["xsan-terminal"];
        for (name, uses) in ALLOWED.iter().rev() {
            if reached.contains(name) {
                reached.extend_from_slice(uses);
            }
        }
        assert!(reached.contains(&"xsan-tier"), "indirect dependencies count");
        // Every crate of the daemon is this one, or is built on it.
        assert!(!reached.contains(&"xsan-cluster"));
    }

    #[test]
    fn a_dependency_without_a_reason_is_found() {
        let metadata: Metadata = serde_json::from_str(
            r#"{"packages":[{"name":"x","publish":[],"dependencies":[
                {"name":"blake3","kind":null,"path":null}, {"name":"quux","kind":"dev","path":null}]}]}"#,
        )
        .unwrap();
        let architecture = "| quux |\n\n## Dependencies\n| Crate | Why |\n|---|---|\n| blake3 | hash |\n";
        let findings = check_reasons(&metadata, architecture);
        assert_eq!(findings, ["docs/ARCHITECTURE.md: no reason given for the dependency quux"]);
    }
}

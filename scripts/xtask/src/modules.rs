//! Rules for the crates of the daemon and the command line: their size, and how their top-level modules depend on each other.

use crate::imports::{Mention, scan};
use crate::tree::File;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The directories of the crates that these rules apply to.
const CRATES: &[&str] = &[
    "libs/api",
    "daemon/cluster",
    "daemon/control",
    "data/serving",
    "data/storage",
    "virt",
    "backup/client",
    "cli/bench-client",
    "backup/scheduler",
    "daemon/keys",
    "daemon/access",
    "daemon/audit",
    "daemon/https",
    "daemon/telemetry",
    "daemon/console",
    "daemon/admin",
    "daemon/host",
    "cli/terminal",
    "cli/security",
    "cli",
];
/// The most lines under `src`, including comments and unit tests.
const CRATE_LINES_MAX: usize = 10_000;
/// The XSAN crates that a module of `cli` may use, unless it is in [`LOCAL_MODULES`].
const CLIENT_CRATES: &[&str] = &["xsan_api", "xsan_types", "xsan_env", "xsan_terminal", "xsan_cli_security"];
/// The modules of `cli` that do more than call a daemon.
const LOCAL_MODULES: &[&str] = &[
    // They set up or run a daemon.
    "lib.rs",
    "dev",
    "host",
    "serve",
    "service",
    "virtio",
    // It describes the daemon's routes.
    "generate",
    // They read this host's disks and files.
    "debug",
    "support",
    // They connect to volumes over NBD, or to libvirt.
    "backup",
    "backup_schedule",
    "bench",
    "image",
    "reservable",
    "salvage",
    "virt",
];
/// Bounds the resolution of re-exports that refer to each other.
const REEXPORTS_MAX: usize = 8;

/// For each top-level module, the modules that it uses, with the place of the first use.
type Graph = BTreeMap<String, BTreeMap<String, String>>;

/// What a path refers to.
enum Target {
    Module(String),
    Crate(String),
}

/// The product code of one crate.
#[derive(Default)]
struct Crate<'a> {
    is_cli: bool,
    modules: BTreeSet<Vec<String>>,
    /// Each with its file.
    mentions: Vec<(&'a str, Mention)>,
    /// Pairs of a top-level module and the name of an item in it.
    items: BTreeSet<(String, String)>,
}

/// The findings in all of [`CRATES`].
pub fn check(files: &[File]) -> Vec<String> {
    CRATES.iter().flat_map(|name| check_crate(name, files)).collect()
}

fn check_crate(name: &str, files: &[File]) -> Vec<String> {
    let (mut findings, src) = (Vec::new(), format!("{name}/src/"));
    let (mut code, mut lines) = (Crate { is_cli: name == "cli", ..Crate::default() }, 0);
    for file in files {
        if let Some(path) = file.path.strip_prefix(&src).and_then(|path| path.strip_suffix(".rs")) {
            lines += file.text.lines().count();
            code.add(file, path);
        }
    }
    if lines > CRATE_LINES_MAX {
        findings
            .push(format!("{name}: {lines} lines, more than {CRATE_LINES_MAX}: split the crate by job [crate-size]"));
    }
    let mut graph = Graph::new();
    for (file, mention) in &code.mentions {
        let (from, place) = (code.top_level(&mention.module), format!("{file}:{}", mention.line));
        // A re-export in a root is a dependency of the modules that use it.
        let is_dependency = !(mention.is_reexport && code.is_root(&mention.module));
        match code.resolve(&mention.module, &mention.segments, REEXPORTS_MAX) {
            Some(Target::Module(to)) if to != from && to != "compat" && is_dependency => {
                graph.entry(from).or_default().entry(to).or_insert(place);
            }
            Some(Target::Crate(used)) if code.is_cli && !may_use(&from, &used) => {
                findings
                    .push(format!("{place}: a command that only calls the daemon uses xsan_api, not {used} [client]"));
            }
            _ => {}
        }
    }
    findings.dedup();
    findings.extend(cycles(&graph).map(|cycle| format!("{name}: import cycle: {cycle} [cycle]")));
    findings
}

fn may_use(module: &str, used: &str) -> bool {
    let is_ours = (used.starts_with("xsan_") && used != "xsan_cli") || ["raft_meta", "lsm_block"].contains(&used);
    !is_ours || CLIENT_CRATES.contains(&used) || LOCAL_MODULES.contains(&module)
}

impl<'a> Crate<'a> {
    /// `path` is relative to `src` and has no extension.
    fn add(&mut self, file: &'a File, path: &str) {
        let module: Vec<String> =
            path.split('/').filter(|name| !["lib", "mod"].contains(name)).map(str::to_owned).collect();
        self.modules.insert(module.clone());
        if module.iter().any(|name| name == "compat" || name == "tests" || name.ends_with("_tests")) {
            return;
        }
        let (top_level, scan) = (self.top_level(&module), scan(&file.text, module));
        self.modules.extend(scan.modules);
        self.items.extend(scan.items.into_iter().map(|item| (top_level.clone(), item)));
        self.mentions.extend(scan.mentions.into_iter().map(|mention| (file.path.as_str(), mention)));
    }

    /// How many leading segments of `path` name a root: a module whose children are the top-level modules.
    fn root_depth(&self, path: &[String]) -> usize {
        usize::from(self.is_cli && path.first().is_some_and(|first| first == "commands"))
    }

    fn is_root(&self, module: &[String]) -> bool {
        module.len() == self.root_depth(module)
    }

    /// The top-level module that contains `module`. The code of a root counts as a module of its own.
    fn top_level(&self, module: &[String]) -> String {
        module.get(self.root_depth(module)).or(module.last()).map_or("lib.rs", String::as_str).to_owned()
    }

    /// Resolves a path that is written in `module`. A first segment that is no module is taken for a crate.
    fn resolve(&self, module: &[String], segments: &[String], steps: usize) -> Option<Target> {
        let (first, rest) = segments.split_first()?;
        let supers = segments.iter().take_while(|segment| *segment == "super").count();
        let path = match first.as_str() {
            "crate" => rest.to_vec(),
            "self" => [module, rest].concat(),
            "super" => [&module[..module.len().checked_sub(supers)?], &segments[supers..]].concat(),
            _ if self.modules.contains(&[module, &segments[..1]].concat()) => [module, segments].concat(),
            _ => return Some(Target::Crate(first.clone())),
        };
        let (root, below) = path.split_at(self.root_depth(&path));
        let Some(name) = below.first() else { return Some(Target::Module(self.top_level(root))) };
        if self.modules.contains(&path[..=root.len()]) {
            return Some(Target::Module(name.clone()));
        }
        let steps = steps.checked_sub(1)?;
        let mut imports = self.mentions.iter().map(|(_, import)| import).filter(|import| import.module == root);
        let imported = imports.find_map(|import| match import.imported_as.as_deref()? {
            "*" => self.resolve(root, &import.segments, steps).filter(|target| self.defines(target, name)),
            alias if alias == name => self.resolve(root, &import.segments, steps),
            _ => None,
        });
        imported.or_else(|| Some(Target::Module(self.top_level(root))))
    }

    fn defines(&self, target: &Target, item: &str) -> bool {
        matches!(target, Target::Module(module) if self.items.contains(&(module.clone(), item.to_owned())))
    }
}

/// The shortest cycle through each module that is in one.
fn cycles(graph: &Graph) -> impl Iterator<Item = String> {
    let mut seen = BTreeSet::new();
    let all = graph.keys().filter_map(|start| shortest_cycle(graph, start));
    all.filter(move |cycle| seen.insert(cycle.iter().copied().collect::<BTreeSet<_>>())).map(|cycle| {
        let steps = cycle.windows(2).map(|step| format!(" -> {} ({})", step[1], graph[step[0]][step[1]]));
        cycle[0].to_owned() + &steps.collect::<String>()
    })
}

/// It begins and ends with `start`.
fn shortest_cycle<'a>(graph: &'a Graph, start: &'a str) -> Option<Vec<&'a str>> {
    let (mut routes, mut reached) = (VecDeque::from([vec![start]]), BTreeSet::new());
    while let Some(route) = routes.pop_front() {
        for next in graph.get(*route.last()?).into_iter().flat_map(BTreeMap::keys) {
            let longer = [&route[..], &[next.as_str()]].concat();
            if next == start {
                return Some(longer);
            }
            if reached.insert(next) {
                routes.push_back(longer);
            }
        }
    }
    None
}

#[cfg(test)]
mod tests {
    use super::{CRATE_LINES_MAX, check};
    use crate::tree::File;

    fn findings(files: &[(&str, &str)]) -> Vec<String> {
        let file = |(path, text): &(&str, &str)| File { path: (*path).to_owned(), text: (*text).to_owned() };
        check(&files.iter().map(file).collect::<Vec<_>>())
    }

    /// The findings of a crate in which `a` uses `b`, and which also has `path`.
    fn with(root: &str, path: &str, text: &str) -> Vec<String> {
        let a = ("daemon/host/src/a.rs", "use crate::b::B;\npub struct A;");
        findings(&[("daemon/host/src/lib.rs", root), a, ("daemon/host/src/b/mod.rs", ""), (path, text)])
    }

    #[test]
    fn a_cycle_is_found_however_the_path_is_written() {
        let cases = [
            ("", "use crate::a::A;"),
            ("", "use crate::{b::B, a::{self, A}};"),
            ("", "fn f() { super::super::a::g::<u8>() }"),
            ("", "mod inner { use super::super::super::a; }"),
            ("", "#[cfg(test)] mod tests; fn f(a: crate::a::A) {}"),
            ("pub use a::A;", "use crate::A;"),
            ("pub use self::a::A as Other;", "use crate::Other;"),
            ("pub use b::*; pub use a::*;", "use crate::A;"),
        ];
        for (root, text) in cases {
            let expected =
                "daemon/host: import cycle: a -> b (daemon/host/src/a.rs:1) -> a (daemon/host/src/b/c.rs:1) [cycle]";
            assert_eq!(with(root, "daemon/host/src/b/c.rs", text), [expected], "{text}");
        }
        let through_root = with("pub struct Root(a::A);", "daemon/host/src/b/c.rs", "use crate::Root;");
        assert!(through_root.len() == 1 && through_root[0].contains("-> lib.rs"), "{through_root:?}");
    }

    #[test]
    fn tests_comments_and_compat_modules_form_no_cycle() {
        let cases = [
            ("daemon/host/src/b/c.rs", "// crate::a::A\nconst S: &str = \"crate::a::A\";"),
            ("daemon/host/src/b/c.rs", "#[cfg(test)]\nmod tests { fn f() {} use crate::a::A; }"),
            ("daemon/host/src/b/c.rs", "use super::a::A; use crate::{Root, Foreign}; pub(in crate::a) fn f() {}"),
            ("daemon/host/src/b/tests.rs", "use crate::a::A;"),
            ("daemon/host/src/b/compat.rs", "use crate::a::A;"),
        ];
        for (path, text) in cases {
            assert_eq!(with("pub use a::A; pub use other::Foreign; pub struct Root;", path, text), [""; 0], "{text}");
        }
    }

    #[test]
    fn commands_are_top_level_modules_and_use_only_the_api() {
        let command = |name: &str, text| {
            let node = ("cli/src/commands/node.rs", "use super::top::Args; use xsan_api::Done;");
            findings(&[("cli/src/commands/mod.rs", ""), node, (&format!("cli/src/commands/{name}.rs"), text)])
        };
        assert!(command("top", "use super::node;")[0].ends_with("[cycle]"));
        assert!(command("top", "fn f() { raft_meta::g() }")[0].ends_with("not raft_meta [client]"));
        assert!(command("top", "use xsan_host::Host;")[0].ends_with("not xsan_host [client]"));
        assert!(command("dev", "use xsan_host::Host;").is_empty());
    }

    #[test]
    fn a_crate_has_a_size_limit() {
        let half = "\n".repeat(CRATE_LINES_MAX / 2);
        assert!(findings(&[("libs/api/src/a.rs", &half), ("libs/api/src/b.rs", &half)]).is_empty());
        let found =
            findings(&[("libs/api/src/a.rs", &half), ("libs/api/src/b.rs", &half), ("libs/api/src/c.rs", "\n")]);
        assert!(found[0].ends_with("[crate-size]"));
    }
}

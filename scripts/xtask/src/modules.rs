//! The rule for the crates of the daemon and the command line: their top-level modules form no import cycle.

use crate::imports::{Mention, scan};
use crate::tree::File;
use std::collections::{BTreeMap, BTreeSet, VecDeque};

/// The folders of the crates that the rule applies to. `/*` stands for every crate in a folder.
const FOLDERS: &[&str] = &["api", "virt", "backup/*", "daemon/*", "cli", "cli/*"];
/// Bounds the resolution of re-exports that refer to each other.
const REEXPORTS_MAX: usize = 8;

/// For each top-level module, the modules that it uses, with the place of the first use.
type Graph = BTreeMap<String, BTreeMap<String, String>>;

/// What a path refers to.
enum Target {
    Module(String),
    OtherCrate,
}

/// The product code of one crate.
#[derive(Default)]
struct Crate<'a> {
    /// Each module under `commands` then counts as a top-level module.
    is_cli: bool,
    modules: BTreeSet<Vec<String>>,
    /// Each with its file.
    mentions: Vec<(&'a str, Mention)>,
    /// Pairs of a top-level module and the name of an item in it.
    items: BTreeSet<(String, String)>,
}

/// The cycles in all crates of [`FOLDERS`].
pub fn check(files: &[File]) -> Vec<String> {
    let crates: BTreeSet<&str> = files.iter().filter_map(|file| Some(file.path.split_once("/src/")?.0)).collect();
    crates.into_iter().filter(|name| is_covered(name)).flat_map(|name| check_crate(name, files)).collect()
}

fn is_covered(name: &str) -> bool {
    let parent = name.rsplit_once('/').map(|(parent, _)| parent);
    FOLDERS.iter().any(|folder| folder.strip_suffix("/*").map_or(*folder == name, |group| parent == Some(group)))
}

fn check_crate(name: &str, files: &[File]) -> Vec<String> {
    let src = format!("{name}/src/");
    let mut code = Crate { is_cli: src.starts_with("cli/"), ..Crate::default() };
    for file in files {
        if let Some(path) = file.path.strip_prefix(&src).and_then(|path| path.strip_suffix(".rs")) {
            code.add(file, path);
        }
    }
    let mut graph = Graph::new();
    for (file, mention) in &code.mentions {
        let (from, place) = (code.top_level(&mention.module), format!("{file}:{}", mention.line));
        // A re-export in a root is a dependency of the modules that use it.
        let is_dependency = !(mention.is_reexport && code.is_root(&mention.module));
        let Some(Target::Module(to)) = code.resolve(&mention.module, &mention.segments, REEXPORTS_MAX) else {
            continue;
        };
        if to != from && is_dependency {
            graph.entry(from).or_default().entry(to).or_insert(place);
        }
    }
    cycles(&graph).map(|cycle| format!("{name}: import cycle: {cycle} [cycle]")).collect()
}

impl<'a> Crate<'a> {
    /// `path` is relative to `src` and has no extension.
    fn add(&mut self, file: &'a File, path: &str) {
        let module: Vec<String> =
            path.split('/').filter(|name| !["lib", "mod"].contains(name)).map(str::to_owned).collect();
        self.modules.insert(module.clone());
        if module.iter().any(|name| name == "tests" || name.ends_with("_tests")) {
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
            _ => return Some(Target::OtherCrate),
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
    use super::check;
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
    fn tests_and_comments_form_no_cycle() {
        let cases = [
            ("daemon/host/src/b/c.rs", "// crate::a::A\nconst S: &str = \"crate::a::A\";"),
            ("daemon/host/src/b/c.rs", "#[cfg(test)]\nmod tests { fn f() {} use crate::a::A; }"),
            ("daemon/host/src/b/c.rs", "use super::a::A; use crate::{Root, Foreign}; pub(in crate::a) fn f() {}"),
            ("daemon/host/src/b/tests.rs", "use crate::a::A;"),
        ];
        for (path, text) in cases {
            assert_eq!(with("pub use a::A; pub use other::Foreign; pub struct Root;", path, text), [""; 0], "{text}");
        }
    }

    /// Whether two modules in `folder` that use each other are found.
    fn finds_cycle_in(folder: &str) -> bool {
        let [root, a, b] = ["mod", "a", "b"].map(|name| format!("{folder}/{name}.rs"));
        !findings(&[(&root, ""), (&a, "use super::b::B;"), (&b, "use super::a::A;")]).is_empty()
    }

    #[test]
    fn commands_are_top_level_modules() {
        assert!(finds_cycle_in("cli/src/commands") && finds_cycle_in("cli/client/src/commands"));
        assert!(!finds_cycle_in("daemon/host/src/commands"));
    }

    #[test]
    fn a_new_crate_is_covered_by_its_folder() {
        assert!(finds_cycle_in("daemon/new/src") && finds_cycle_in("cli/new/src") && finds_cycle_in("api/src"));
        assert!(!finds_cycle_in("libs/env/src"));
    }
}

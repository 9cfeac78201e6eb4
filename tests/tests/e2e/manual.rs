//! Runs the commands of the quick start exactly as they are printed, and compares quoted code with its source.

use xsan_tests::Cluster;
use xsan_tests::cluster::{outcome, program};
use xsan_tests::tools::{installed, tool};

/// The contents of all `sh` code blocks of a page, in order.
fn commands_of(page: &str) -> String {
    page.split("```sh\n").skip(1).map(|block| block.split_once("```").expect("the end of the block").0).collect()
}

#[test]
fn the_quick_start_works_as_printed() {
    if !installed(&["nbdcopy"]) {
        return;
    }
    let commands = commands_of(include_str!("../../../docs/quick-start.md"));
    assert!(commands.contains("xsan dev") && commands.contains("cmp "), "{commands}");
    // The page starts its own cluster. This one only provides a directory that is removed afterwards.
    let scratch = Cluster::new(&[]);
    let (bin, work) = (scratch.dir().join("bin"), scratch.dir().join("w"));
    for dir in [&bin, &work] {
        std::fs::create_dir_all(dir).expect("a directory");
    }
    let xsan = program().canonicalize().expect("the program");
    std::os::unix::fs::symlink(xsan, bin.join("xsan")).expect("a link to the program");
    // The trap stops the cluster if a command fails, and `timeout` stops both if one hangs.
    let script = format!("PATH=$0:$PATH\ntrap 'jobs -p | xargs -r kill -KILL' EXIT\nset -euxo pipefail\n{commands}");
    let ran = outcome(tool("timeout").args(["240", "bash", "-c", &script]).arg(&bin).current_dir(&work));
    let log = std::fs::read_to_string(work.join("dev.log")).unwrap_or_default();
    assert_eq!(ran.code, 0, "{}\n{}\n{log}", ran.stdout, ran.stderr);
    assert_eq!(std::fs::read_dir(&work).expect("the directory").count(), 0, "the last step removes everything");
}

#[test]
fn the_example_of_an_admin_command_quotes_the_code() {
    let words = |text: &str| text.split_whitespace().collect::<Vec<_>>().join(" ");
    let page = include_str!("../../../CONTRIBUTING.md");
    let (_, example) = page.split_once("## Add an admin command").expect("the section");
    let steps: Vec<&str> = example.split(". **`").skip(1).collect();
    assert_eq!(steps.len(), 3, "each step begins with its file");
    for step in steps {
        let (path, text) = step.split_once("`**").expect("the end of the path");
        let (code, _) = text.split_once("```rust").and_then(|(_, rest)| rest.split_once("```")).expect("its code");
        let source = std::fs::read_to_string(format!("{}/../{path}", env!("CARGO_MANIFEST_DIR"))).expect(path);
        assert!(words(&source).contains(&words(code)), "CONTRIBUTING.md quotes what {path} does not have:{code}");
    }
}

#[test]
fn the_example_of_a_setting_has_a_free_tag_and_the_newest_feature_version() {
    let page = include_str!("../../../CONTRIBUTING.md");
    let table = include_str!("../../../raft-meta/src/options/table.rs");
    let row = page.lines().find_map(|line| line.trim().strip_prefix("PINNED = ")?.strip_suffix(';')).expect("the row");
    let fields: Vec<&str> = row.split(", ").collect();
    let shared = table.lines().find(|line| line.trim().starts_with("SHARED = ")).expect("the row of a flag");
    assert_eq!(fields[2..5], shared.split(", ").collect::<Vec<_>>()[2..5]);
    assert!(!table.contains(&format!(" = {}, ", fields[0])), "the example's tag is in use");
    let newest = format!("FEATURE_VERSION: u16 = {};", fields[5]);
    assert!(include_str!("../../../raft-meta/src/format.rs").contains(&newest), "{} is not the newest", fields[5]);
}

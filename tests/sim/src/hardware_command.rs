//! `xsan-sim --hardware`: prints the table of the hardware model.

use crate::show_logs;
use serde::Serialize;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::path::PathBuf;
use std::process::ExitCode;
use xsan_sim::arguments::number;
use xsan_sim::daemons::hardware::{
    Cache, DiskProfile, ImageStore, Job, Row, Selection, Variant, compare_classes, compare_isolation,
    compare_write_paths, measure,
};

pub const HELP: &str = "\
xsan-sim --hardware: measure background jobs on modelled disks and links. A LIST is separated by commas.

  --profile LIST   nvme, ssd, hdd (default: nvme,hdd)
  --job LIST       rebuild-disk, rebuild-host, drain-disk, drain-host, add-host, pause, restart-source,
                   restart-target, scrub, stall (default: all)
  --variant LIST   Of the first five jobs: quiet, guests, twice (default: all)
  --write-paths    Instead of jobs, compare the rates of writes with each write path turned off
  --classes        Instead of jobs, compare hard disks with two SSDs per host for journals to each kind alone
  --tenants        Instead of jobs, measure a light guest beside a flood, with and without tenant isolation
  --gbe N          The speed of the links in Gbit/s (default: 25)
  --rate N         The rate of the disks in MB/s, instead of that of their profile
  --cache MODE     write-back or write-through (default: write-back for hard disks only)
  --hosts N        6 to 16 (default: 6 for the jobs of one disk, 7 for the others)
  --disks N        Disks per host, 4 to 64 (default: 12)
  --segments N     The amount of data in segments of 16 MiB, 18 to 2000 (default: 216 to 864, by job)
  --images DIR     Keep the filled clusters in DIR for later runs; empty it when placement or a format changes
  --explain        Show where the time of each run has gone
  --output FORMAT  text or json; json always has the explanation
  --check          Exit with status 1 if a target is missed
  --limit ROW=N    Check a row against N instead of its target; ROW is PROFILE/JOB/VARIANT, as in the JSON output
  --seed SEED, --trace, --logs   As above
";

#[derive(Default)]
struct Arguments {
    selection: Selection,
    images: ImageDirectory,
    write_paths: bool,
    classes: bool,
    tenants: bool,
    explain: bool,
    json: bool,
    check: bool,
    limits: BTreeMap<String, f64>,
}

#[derive(Default)]
struct ImageDirectory(Option<PathBuf>);

impl ImageStore for ImageDirectory {
    fn load(&self, name: &str) -> Option<Vec<u8>> {
        std::fs::read(self.0.as_ref()?.join(name)).ok()
    }

    fn save(&self, name: &str, image: &[u8]) {
        let Some(dir) = &self.0 else { return };
        // Another run may be reading the directory.
        let partial = dir.join(format!("{name}.{}", std::process::id()));
        let written = std::fs::create_dir_all(dir).and_then(|()| std::fs::write(&partial, image));
        if let Err(error) = written.and_then(|()| std::fs::rename(&partial, dir.join(name))) {
            eprintln!("cannot keep the filled cluster in {}: {error}", dir.display());
        }
    }
}

fn one<T: Copy>(word: &str, choices: &[(T, &str)]) -> Result<T, String> {
    let names = || choices.iter().map(|(_, name)| *name).collect::<Vec<_>>().join(", ");
    let found = choices.iter().find(|(_, name)| *name == word);
    found.map(|(value, _)| *value).ok_or_else(|| format!("unknown value `{word}`; choose from {}", names()))
}

fn list<T: Copy>(words: Option<String>, choices: &[(T, &str)]) -> Result<Vec<T>, String> {
    words.unwrap_or_default().split(',').map(|word| one(word, choices)).collect()
}

fn parse() -> Result<Arguments, String> {
    let (mut arguments, mut cache, mut rate) = (Arguments::default(), None, None);
    let selection = &mut arguments.selection;
    let mut words = std::env::args().skip(1);
    while let Some(word) = words.next() {
        let within = |text, least, most| match number(text)? {
            value if (least..=most).contains(&value) => Ok(value),
            _ => Err(format!("{word} must be between {least} and {most}")),
        };
        match word.as_str() {
            "--hardware" => {}
            "--profile" => selection.profiles = list(words.next(), &DiskProfile::ALL.map(|it| (it, it.name)))?,
            "--job" => selection.jobs = list(words.next(), &Job::ALL)?,
            "--variant" => {
                let choices = [(Variant::Quiet, "quiet"), (Variant::Guests, "guests"), (Variant::Twice, "twice")];
                selection.variants = list(words.next(), &choices)?;
            }
            "--cache" => {
                let choices = [(Cache::WriteBack, "write-back"), (Cache::WriteThrough, "write-through")];
                cache = Some(one(&words.next().unwrap_or_default(), &choices)?);
            }
            "--output" => arguments.json = one(&words.next().unwrap_or_default(), &[(false, "text"), (true, "json")])?,
            "--rate" => rate = Some(within(words.next(), 1, 100_000)? as f64 * 1e6),
            "--gbe" => selection.link.gigabits = within(words.next(), 1, 800)? as u32,
            "--hosts" => selection.hosts = Some(within(words.next(), 6, 16)?),
            "--disks" => selection.disks = within(words.next(), 4, 64)?,
            "--segments" => selection.segments = Some(within(words.next(), 18, 2000)?),
            "--seed" => selection.seed = number(words.next())?,
            "--images" => arguments.images.0 = Some(words.next().ok_or("--images needs a directory")?.into()),
            "--trace" => selection.print = true,
            "--logs" => show_logs(),
            "--write-paths" => arguments.write_paths = true,
            "--classes" => arguments.classes = true,
            "--tenants" => arguments.tenants = true,
            "--explain" => arguments.explain = true,
            "--limit" => {
                let text = words.next().unwrap_or_default();
                let limit =
                    text.split_once('=').and_then(|(row, limit)| Some((row.to_owned(), limit.parse::<f64>().ok()?)));
                arguments
                    .limits
                    .extend([limit.ok_or("--limit needs a row and a number, such as hdd/add-host/p99=2.5")?]);
            }
            "--check" => arguments.check = true,
            _ => return Err(format!("unknown option `{word}`\n\n{HELP}")),
        }
    }
    for profile in &mut selection.profiles {
        profile.cache = cache.unwrap_or(profile.cache);
        (profile.read_rate, profile.write_rate) = rate.map_or((profile.read_rate, profile.write_rate), |it| (it, it));
    }
    Ok(arguments)
}

fn print_rows<R: Display + Serialize, E: Display>(
    selection: &Selection,
    json: bool,
    compare: impl FnOnce(&mut dyn FnMut(R)) -> Result<(), E>,
) -> ExitCode {
    let mut rows = Vec::new();
    let compared = compare(&mut |row| if json { rows.push(row) } else { println!("{row}") });
    if json {
        println!("{:#}", serde_json::json!({ "gbe": selection.link.gigabits, "rows": rows }));
    }
    compared.inspect_err(|failure| eprintln!("{failure}")).map_or(ExitCode::FAILURE, |()| ExitCode::SUCCESS)
}

pub fn run() -> ExitCode {
    let Arguments { selection, images, write_paths, classes, tenants, explain, json, check, limits } = match parse() {
        Ok(arguments) => arguments,
        Err(message) => {
            eprintln!("{message}");
            return ExitCode::from(2);
        }
    };
    if !json {
        println!("Modelled: rs(4,2), {} GbE; CPU time is not modelled.", selection.link.gigabits);
    }
    if write_paths {
        return print_rows(&selection, json, |report| compare_write_paths(&selection, report));
    }
    if classes {
        return print_rows(&selection, json, |report| compare_classes(&selection, report));
    }
    if tenants {
        return print_rows(&selection, json, |report| compare_isolation(&selection, report));
    }
    let mut rows = Vec::new();
    measure(&selection, &images, |row| {
        if !json {
            println!("{row}");
            row.account.iter().filter(|_| explain).for_each(|account| println!("{account}"));
        }
        rows.push(row);
    });
    if json {
        println!("{:#}", serde_json::json!({ "gbe": selection.link.gigabits, "rows": rows }));
    }
    let is_good = |row: &Row| {
        let limit = limits.get(&format!("{}/{}/{}", row.profile, row.job, row.variant));
        row.is_within(limit.copied().unwrap_or(row.target))
    };
    let has_failed = rows.iter().any(|row| row.error.is_some() || (check && !is_good(row)));
    if has_failed { ExitCode::FAILURE } else { ExitCode::SUCCESS }
}

//! The command line of `xsan-sim`. It refuses every option that would have no effect.

use crate::daemons::{
    Case, Feature, Features, LASTING, simulate_guests, simulate_hold, simulate_images, simulate_passing_faults,
    simulate_restarts, simulate_site_flaws, simulate_site_step, simulate_sites,
};
use crate::{Canary, Failure, Options, Report};
use std::time::Duration;

/// The text of `--help`.
pub const HELP: &str = "\
xsan-sim: deterministic simulation of an XSAN cluster

Modes (default: storage nodes, metadata and gateways):
  --daemons        Simulate complete daemons, including membership and failover. Each seed draws its features
  --guests         Simulate complete daemons that protect guests which are edited, renamed and migrated
  --restarts       Simulate complete daemons that restart the guests of dead, frozen and isolated hosts
  --needless       Check that no single fault of --liveness restarts a guest without need
  --hold           Simulate complete daemons whose feature version is held, and then finalized
  --passing        Simulate complete daemons whose data disks and system disks fail for a while
  --sites          Simulate two clusters that replicate a group and fail over
  --site-steps     Kill one of these two clusters at the step that the last three decimal digits of the seed name
  --site-flaws     Damage one of them, take their base away, or count what rounds leave behind, as the seed says
  --images         Simulate complete daemons whose hosts are restored from images
  --liveness       Check that guests keep running under each single fault of three clusters
  --scale H V      Count the calls, bytes and memory of idling, a restart and a lost host, with H hosts
                   (at least 4) and V volumes
  --hardware       Measure background jobs on modelled hardware (see below)
  --canaries       Break each protocol rule on purpose, and report the first seed that detects it
  --canary NAME    Break only this rule; with --seed, in that run

Seeds and output:
  --seeds N        Run N seeds (default: 100)
  --seconds S      Run seeds for S seconds instead
  --from SEED      Start at this seed (default: 1)
  --seed SEED      Run only this seed
  --faults N       Inject N faults per seed (default: 12)
  --keep-going     Continue after a failure
  --trace          Print the events of each run
  --logs           Print the logs of the code under test (filter: XSAN_LOG)

For the default mode and --daemons:
  --beyond         Inject more failures than the scheme tolerates; reads may fail, but must not return wrong data.
                   Daemons also lose system disks, and a simulated operator follows the advice of `xsan health`
  --full           Run only pools that fill up
  --snapshots      Also create snapshots, and clones or backups
  --homes          Also move volumes between pools
  --hot            Write the hot stream however full the pools are
  --compress       Also switch compression on and off
  --encrypt        Also encrypt all volumes, from the start or online
  --idle           Run only seeds with idle volumes (not with --daemons)
  --features LIST  Run these features instead of drawing them, such as `witness,mapped` or `none` (only with --daemons)

For --liveness and, except for --lasts, --needless:
  --cases TEXT     Run only the cases whose names contain TEXT, such as `seven/`, `frozen` or `three/cut:1-2`
  --lasts S        Let each fault last for S simulated seconds (default: 720)
";

/// What is made of a seed.
pub type Run = fn(u64, Options) -> Result<Report, Box<Failure>>;

/// What is simulated.
#[derive(Clone, Copy)]
pub enum Mode {
    /// Storage nodes, metadata and gateways.
    Storage,
    /// Complete daemons with their features.
    Daemons,
    /// A scenario of daemons, and its option.
    Scenario(Run, &'static str),
    /// The cases of liveness.
    Liveness,
    /// The same faults, under guests whose restarts are on.
    Needless,
    /// The costs of a large cluster.
    Scale {
        /// Its hosts.
        hosts: u64,
        /// Its volumes.
        volumes: u64,
    },
    /// A search for seeds that detect broken rules.
    Canaries,
}

/// The options of a run.
#[allow(missing_docs, reason = "`HELP` describes each field")]
pub struct Arguments {
    pub mode: Mode,
    pub seeds: u64,
    pub seconds: Option<u64>,
    pub from: u64,
    pub seed: Option<u64>,
    pub logs: bool,
    pub keep_going: bool,
    pub full: bool,
    pub idle: bool,
    features: Option<Features>,
    pub cases: Vec<Case>,
    pub lasts: Duration,
    pub options: Options,
}

/// The rules that can be broken on purpose.
pub fn all_canaries() -> impl Iterator<Item = Canary> {
    Canary::SEEN.into_iter().map(|(canary, _)| canary)
}

/// Parses the value of an option, in decimal or with `0x`.
pub fn number(text: Option<String>) -> Result<u64, String> {
    let text = text.ok_or("an option lacks its number; see --help")?;
    let parsed = match text.strip_prefix("0x") {
        Some(hex) => u64::from_str_radix(hex, 16),
        None => text.parse(),
    };
    parsed.map_err(|error| format!("`{text}`: {error}"))
}

impl Arguments {
    /// Parses the words after the program's name.
    pub fn parse(mut words: impl Iterator<Item = String>) -> Result<Self, String> {
        let mut arguments = Self {
            mode: Mode::Storage,
            seeds: 100,
            seconds: None,
            from: 1,
            seed: None,
            logs: false,
            keep_going: false,
            full: false,
            idle: false,
            features: None,
            cases: Case::matching("").collect(),
            lasts: LASTING,
            options: Options::default(),
        };
        let mut given = Vec::new();
        while let Some(word) = words.next() {
            arguments.set(&word, &mut words)?;
            if given.contains(&word) {
                return Err(format!("{word} is given twice"));
            }
            given.push(word);
        }
        let canary = arguments.options.canary;
        if matches!(arguments.mode, Mode::Storage) && canary != Canary::Off {
            arguments.mode = match arguments.seed {
                None => Mode::Canaries,
                Some(_) if canary.is_of_daemons() => Mode::Daemons,
                Some(_) => Mode::Storage,
            };
        }
        let (run, heeded) = arguments.heeded();
        if let Some(ignored) = given.iter().find(|word| !heeded.split(' ').any(|option| option == *word)) {
            return Err(format!("{ignored} has no effect on {run}; remove it, or see --help"));
        }
        if matches!(arguments.mode, Mode::Daemons) {
            arguments.required_features().checked()?;
        }
        Ok(arguments)
    }

    fn set(&mut self, word: &str, words: &mut impl Iterator<Item = String>) -> Result<(), String> {
        match word {
            "--daemons" => self.mode = Mode::Daemons,
            "--guests" => self.mode = Mode::Scenario(simulate_guests, "--guests"),
            "--restarts" => self.mode = Mode::Scenario(simulate_restarts, "--restarts"),
            "--needless" => self.mode = Mode::Needless,
            "--hold" => self.mode = Mode::Scenario(simulate_hold, "--hold"),
            "--passing" => self.mode = Mode::Scenario(simulate_passing_faults, "--passing"),
            "--sites" => self.mode = Mode::Scenario(simulate_sites, "--sites"),
            "--site-steps" => self.mode = Mode::Scenario(simulate_site_step, "--site-steps"),
            "--site-flaws" => self.mode = Mode::Scenario(simulate_site_flaws, "--site-flaws"),
            "--images" => self.mode = Mode::Scenario(simulate_images, "--images"),
            "--liveness" => self.mode = Mode::Liveness,
            "--scale" => match (number(words.next())?, number(words.next())?) {
                (..4, _) => return Err("--scale needs at least 4 hosts".to_owned()),
                (hosts, volumes) => self.mode = Mode::Scale { hosts, volumes },
            },
            "--canaries" => self.mode = Mode::Canaries,
            "--canary" => {
                let name = words.next().unwrap_or_default();
                let named = all_canaries().find(|canary| format!("{canary:?}") == name);
                let unknown =
                    || format!("unknown canary `{name}`; choose one of {:?}", all_canaries().collect::<Vec<_>>());
                self.options.canary = named.ok_or_else(unknown)?;
            }
            "--seeds" => self.seeds = number(words.next())?,
            "--seconds" => self.seconds = Some(number(words.next())?),
            "--from" => self.from = number(words.next())?,
            "--seed" => self.seed = Some(number(words.next())?),
            "--faults" => self.options.faults = number(words.next())?,
            "--keep-going" => self.keep_going = true,
            "--trace" => self.options.print = true,
            "--logs" => self.logs = true,
            "--beyond" => self.options.beyond = true,
            "--full" => self.full = true,
            "--snapshots" => self.options.snapshots = true,
            "--homes" => self.options.homes = true,
            "--hot" => self.options.hot = true,
            "--compress" => self.options.compress = true,
            "--encrypt" => self.options.encrypt = true,
            "--idle" => self.idle = true,
            "--features" => self.features = Some(words.next().unwrap_or_default().parse()?),
            "--cases" => {
                let text = words.next().ok_or("--cases needs a part of a name, such as `three/cut`")?;
                self.cases = Case::matching(&text).collect();
                if self.cases.is_empty() {
                    return Err(format!("no case matches `{text}`; tests/sim/README.md lists their names"));
                }
            }
            "--lasts" => match number(words.next())? {
                seconds @ ..=86_400 => self.lasts = Duration::from_secs(seconds),
                _ => return Err("--lasts can be a day at most".to_owned()),
            },
            _ => return Err(format!("unknown option `{word}`\n\n{HELP}")),
        }
        Ok(())
    }

    /// Describes what will run, and lists the options that affect it.
    fn heeded(&self) -> (String, String) {
        const WORK: &str = "--beyond --snapshots --homes --compress --encrypt";
        let (extent, seeds) = match (self.seed, self.seconds) {
            (Some(_), _) => ("one seed", "--seed"),
            (None, Some(_)) => ("a timed search", "--seconds --from --keep-going"),
            (None, None) => ("a search", "--seeds --from --keep-going"),
        };
        let search = |mode: &str, more: &str| (format!("{extent} of {mode}"), format!("{seeds} --trace --logs {more}"));
        let fixed = |mode: &str, options: &str| (mode.to_owned(), format!("{mode} {options}"));
        let canary = self.options.canary;
        match self.mode {
            Mode::Storage if self.seed.is_some() => {
                search("the default mode", &format!("{WORK} --hot --faults --canary"))
            }
            Mode::Storage => search("the default mode", &format!("{WORK} --hot --faults --full --idle")),
            Mode::Daemons if self.seed.is_some() && canary.is_beyond() => {
                search("this canary", "--daemons --canary --faults --beyond")
            }
            Mode::Daemons if self.seed.is_some() && canary == Canary::HoldIsIgnored => {
                search("this canary", "--daemons --canary --faults")
            }
            Mode::Daemons if self.seed.is_some() && canary.is_of_daemons() => {
                search("this canary", "--daemons --canary")
            }
            Mode::Daemons => search("--daemons", &format!("--daemons {WORK} --faults --full --features")),
            Mode::Scenario(_, option) => search(option, &format!("{option} --faults")),
            Mode::Liveness => fixed("--liveness", "--cases --lasts --seed --keep-going --trace --logs"),
            Mode::Needless => fixed("--needless", "--cases --seed --keep-going --trace --logs"),
            Mode::Scale { .. } => fixed("--scale", "--seed --logs"),
            Mode::Canaries if canary == Canary::Off => fixed("--canaries", "--seeds --from"),
            Mode::Canaries => fixed("--canary", "--seeds --from"),
        }
    }

    fn required_features(&self) -> Features {
        let features = self.features.unwrap_or_default().with_options(self.options);
        if self.full { features.with(Feature::Space) } else { features }
    }

    /// The features of a run of `--daemons`.
    pub fn features(&self, seed: u64) -> Features {
        let required = self.required_features();
        if self.features.is_some() { required } else { required.with_drawn(seed, self.options.canary) }
    }

    /// The options that repeat one seed.
    pub fn replay(&self, seed: u64, faults: u64) -> String {
        let Options { beyond, snapshots, homes, compress, encrypt, hot, canary, .. } = self.options;
        let work = [
            (beyond, "beyond"),
            (snapshots, "snapshots"),
            (homes, "homes"),
            (compress, "compress"),
            (encrypt, "encrypt"),
            (hot, "hot"),
        ];
        let mut words = match self.mode {
            Mode::Daemons if canary == Canary::Off => format!(" --daemons --features {}", self.features(seed)),
            Mode::Scenario(_, option) => format!(" {option}"),
            _ => work.iter().filter(|(is_given, _)| *is_given).map(|(_, name)| format!(" --{name}")).collect(),
        };
        if canary != Canary::Off {
            words += &format!(" --canary {canary:?}");
        }
        if self.heeded().1.contains("--faults") {
            words += &format!(" --faults {faults}");
        }
        format!("--seed {seed:#x}{words}")
    }
}

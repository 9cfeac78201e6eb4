//! PostgreSQL on NBD exports. It needs root and nbdfuse.

use crate::process::{Background, Result, Scratch, retry, run};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::Command;

/// PostgreSQL refuses to run as root.
const NOBODY: u32 = 65_534;

/// A mount point, which is unmounted when this is dropped.
struct Mount(PathBuf);

impl Mount {
    fn at(path: PathBuf) -> Result<Self> {
        std::fs::create_dir_all(&path)?;
        Ok(Self(path))
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).output();
    }
}

/// ext4 on an NBD export. The fields are dropped in their order.
struct Disk {
    file_system: Mount,
    _fuse: Mount,
    _nbdfuse: Background,
}

impl Disk {
    fn mount(dir: &Path, uri: &str, is_new: bool) -> Result<Self> {
        let (fuse, file_system) = (Mount::at(dir.join("fuse"))?, Mount::at(dir.join("mount"))?);
        let (image, log) = (fuse.0.join("disk"), dir.join("nbdfuse.log"));
        let nbdfuse = Background::start(Command::new("nbdfuse").args(["-C", "1"]).arg(&image).arg(uri), &log)?;
        retry(60, || Ok(image.metadata()?))?;
        if is_new {
            run(Command::new("mkfs.ext4").args(["-q", "-F", "-N", "8192", "-J", "size=16"]).arg(&image))?;
        }
        run(Command::new("mount").args(["-o", "loop"]).arg(&image).arg(&file_system.0))?;
        std::os::unix::fs::chown(&file_system.0, Some(NOBODY), Some(NOBODY))?;
        Ok(Self { file_system, _fuse: fuse, _nbdfuse: nbdfuse })
    }
}

/// A server, which is stopped before its disks are unmounted.
pub struct Database {
    server: Option<Background>,
    disks: Vec<Disk>,
    programs: PathBuf,
    sockets: PathBuf,
}

impl Database {
    /// The first export has the data, and a second one the WAL.
    pub fn start(dir: &Scratch, uris: &[String], is_new: bool) -> Result<Self> {
        let programs = run(Command::new("pg_config").arg("--bindir"))?.trim().into();
        let (log, sockets) = (dir.path().join("database.log"), dir.path().join("sockets"));
        let mount = |(at, uri): (usize, &String)| Disk::mount(&dir.path().join(format!("database{at}")), uri, is_new);
        let disks = uris.iter().enumerate().map(mount).collect::<Result<_>>()?;
        std::fs::create_dir_all(&sockets)?;
        std::os::unix::fs::chown(&sockets, Some(NOBODY), Some(NOBODY))?;
        let mut database = Self { server: None, disks, programs, sockets };
        if is_new {
            let wal = database.disks.get(1).map(|disk| format!("--waldir={}/wal", disk.file_system.0.display()));
            run(database.command("initdb --no-sync --no-locale --auth=peer").args(wal))?;
        }
        let mut server = database.command("postgres --listen_addresses= --recovery_init_sync_method=syncfs -k");
        database.server = Some(Background::start(server.arg(&database.sockets), &log)?);
        retry(300, || run(&mut database.command("pg_isready")))?;
        if is_new {
            run(&mut database.command("pgbench --initialize --quiet"))?;
            run(Command::new("sync").arg("--file-system").args(database.disks.iter().map(|it| &it.file_system.0)))?;
        }
        Ok(database)
    }

    /// A program of PostgreSQL with its arguments, separated by spaces.
    #[must_use]
    pub fn command(&self, words: &str) -> Command {
        let mut words = words.split(' ');
        let mut command = Command::new(self.programs.join(words.next().unwrap_or_default()));
        command.args(words).uid(NOBODY).gid(NOBODY).current_dir("/").env_clear().env("PGDATABASE", "postgres");
        command.env("PGHOST", &self.sockets).env("PGDATA", self.disks[0].file_system.0.join("data"));
        command
    }

    /// Each transaction adds a row to `pgbench_history`.
    #[must_use]
    pub fn pgbench(&self, clients: u32, seconds: u64) -> Command {
        self.command(&format!("pgbench --builtin=simple-update --no-vacuum --client={clients} --time={seconds}"))
    }

    /// The rows of `pgbench_history`.
    pub fn transactions(&self) -> Result<u64> {
        Ok(run(self.command("psql -XAtc").arg("SELECT count(*) FROM pgbench_history"))?.trim().parse()?)
    }
}

impl Drop for Database {
    fn drop(&mut self) {
        // Unlike SIGKILL, it also ends the server's children.
        let _ = self.server.as_mut().map(|server| server.stop(libc::SIGQUIT));
    }
}

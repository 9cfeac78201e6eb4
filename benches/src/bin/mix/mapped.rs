//! A volume and its snapshot are mapped on a host that fails. The mix takes the place of the kernel.

use crate::guest::Guest;
use crate::image::{Change, Image};
use crate::world::{POOLS, TIME_LIMIT, World};
use tokio::io::DuplexStream;
use tokio::runtime::{Builder, Runtime};
use xsan_benches::cluster::items;
use xsan_benches::process::Result;
use xsan_env::OsRuntime;
use xsan_gateway::client::{Client, ClientError};
use xsan_mapper::mapping::{Mapping, Source};
use xsan_mapper::{relay, server};
use xsan_types::Random;

const ACTOR: &str = "mapper";
const BYTES: usize = 2 << 20;

/// Dropping it ends its connection.
struct Device {
    kernel: Client<DuplexStream>,
    image: Image,
    runtime: Runtime,
}

impl Device {
    fn map(world: &World, host: usize, name: &str, image: Image) -> Result<Self> {
        world.note(ACTOR, format_args!("n{host}: map {name}"));
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
        let (env, source) =
            (runtime.block_on(async { OsRuntime::current() }), Source::Node { dir: world.host_dir(host).into() });
        let name = name.parse().map_err(|error| format!("{error:?}"))?;
        let identity = runtime.block_on(server::identify(&env, &source, &name)).map_err(|(_, error)| error.message)?;
        let mapping = Mapping { source, identity, read_only: name.is_snapshot(), automatic: false };
        let (kernel, requests) = runtime.block_on(relay::kernel_substitute())?;
        runtime.spawn(async move {
            let connect =
                || async { server::connect(&env, &name, &mapping, &[]).await.map(|it| it.0).map_err(|it| it.0) };
            relay::run(&env, &relay::Backlog::default(), requests, None, connect).await
        });
        let mut device = Self { kernel, image, runtime };
        device.verify()?;
        Ok(device)
    }

    fn call<T>(&mut self, request: impl AsyncFnOnce(&mut Client<DuplexStream>) -> T) -> Result<T> {
        let answer = self.runtime.block_on(async { tokio::time::timeout(TIME_LIMIT, request(&mut self.kernel)).await });
        answer.map_err(|_| "a mapped device hangs".into())
    }

    fn write(&mut self, random: &mut Random) -> Result<()> {
        for change in self.image.random_changes(random, 24) {
            if let Change::Write { offset, data, .. } = &change {
                self.call(async |kernel| kernel.write(*offset as u64, data, 0).await)??;
                self.image.apply(&change);
            }
        }
        Ok(())
    }

    fn verify(&mut self) -> Result<()> {
        let found = self.call(async |kernel| kernel.read(0, BYTES as u64).await)??;
        Ok(self.image.compare(0, &found).map_err(|error| format!("a mapped device: {error}"))?)
    }
}

pub struct Mapped<'a> {
    world: &'a World,
    name: String,
    other_host: usize,
    volume: Device,
    snapshot: Device,
    is_fenced: bool,
}

impl<'a> Mapped<'a> {
    pub fn on(world: &'a World, host: usize, random: &mut Random) -> Result<Self> {
        let (name, pool) = (format!("mapped-{:x}", random.word()), random.pick(&POOLS));
        world.xsan(ACTOR, host, format!("volume create {name} --size {BYTES} --pool {pool}")).run()?;
        let mut volume = Device::map(world, host, &name, Image { bytes: vec![0; BYTES], is_secret: pool == "safe" })?;
        volume.write(random)?;
        world.xsan(ACTOR, host, format!("snapshot create {name} --name first")).run()?;
        let snapshot = Device::map(world, host, &format!("{name}@first"), volume.image.clone())?;
        volume.write(random)?;
        Ok(Self { world, name, other_host: (host + 1) % world.hosts, volume, snapshot, is_fenced: false })
    }

    /// While the host is offline.
    pub fn fence(&mut self) -> Result<()> {
        self.is_fenced = true;
        self.world.xsan(ACTOR, self.other_host, format!("volume fence {} --yes", self.name)).run().map(drop)
    }

    /// After the host has returned.
    pub fn verify_and_delete(self, random: &mut Random) -> Result<()> {
        let Self { world, name, other_host, mut volume, mut snapshot, is_fenced } = self;
        snapshot.verify()?;
        if is_fenced {
            let written = volume.call(async |kernel| kernel.write(0, &[1; 512], 0).await)?;
            if written.as_ref().err().and_then(ClientError::errno) != Some(libc::EIO as u32) {
                return Err(format!("a write to the fenced device of {name} ended with {written:?}").into());
            }
            world.wait_for("the fenced device in health", || {
                let problems = world.ask("health")?;
                let is_reported =
                    items(&problems).iter().any(|it| it["code"] == "CLIENT_FENCED" && it["subject"] == name);
                Ok((!is_reported).then(|| problems.to_string()))
            })?;
            let mut reader = Guest::new(world, ACTOR, other_host, &format!("{name}#read-only"))?;
            reader.verify(&volume.image)?;
            reader.close()?;
        } else {
            volume.write(random)?;
            volume.verify()?;
        }
        world.wait_for("the mapped snapshot in `volume stat`", || {
            let devices = world.ask(&format!("volume stat {name}"))?["mapped_devices"].take();
            Ok(items(&devices).iter().all(|device| device["name"] == name).then(|| devices.to_string()))
        })?;
        drop((volume, snapshot));
        world
            .xsan(ACTOR, other_host, format!("volume delete {name} --yes --now --force --with-snapshots"))
            .run()
            .map(drop)
    }
}

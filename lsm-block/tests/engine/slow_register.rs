//! A register that answers late.

use crate::rig::{Rig, VOLUME};
use lsm_block::memory_store::{Fault, MemoryRegisters};
use lsm_block::store::Registers;
use lsm_block::{AckPolicy, Volume};
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::watch;
use xsan_env::os::OsRuntime;
use xsan_env::runtime::BoxFuture;
use xsan_env::{Buf, Env};
use xsan_types::{BLOCK_BYTES, ChangeToken, Generation, Register, RegisterChange, RegisterError, Scheme, VolumeId};

/// Reads wait for a checkpoint to be written, if one comes soon. That one is answered long after.
struct Slow {
    env: Env,
    registers: MemoryRegisters,
    checkpoints: watch::Sender<u32>,
}

impl Registers for Slow {
    fn last_known_checkpoint(&self, volume: VolumeId) -> Option<xsan_types::CheckpointRef> {
        self.registers.last_known_checkpoint(volume)
    }

    fn source_blocks(&self, volume: VolumeId) -> u64 {
        self.registers.source_blocks(volume)
    }

    fn mark_suspect(&self, volume: VolumeId, reason: &str) -> BoxFuture<'static, Result<(), RegisterError>> {
        self.registers.mark_suspect(volume, reason)
    }

    fn read(&self, volume: VolumeId) -> BoxFuture<'static, Result<Register, RegisterError>> {
        let (env, mut checkpoints, read) =
            (self.env.clone(), self.checkpoints.subscribe(), self.registers.read(volume));
        Box::pin(async move {
            let _ = env.timeout(Duration::from_millis(20), checkpoints.changed()).await;
            read.await
        })
    }

    fn change(
        &self,
        volume: VolumeId,
        generation: Generation,
        version: u64,
        token: ChangeToken,
        change: RegisterChange,
    ) -> BoxFuture<'static, Result<Register, RegisterError>> {
        let is_checkpoint = matches!(change, RegisterChange::Checkpoint(_));
        let (env, answer) = (self.env.clone(), self.registers.change(volume, generation, version, token, change));
        if is_checkpoint {
            self.checkpoints.send_modify(|count| *count += 1);
        }
        Box::pin(async move {
            if is_checkpoint {
                env.sleep(Duration::from_millis(60)).await;
            }
            answer.await
        })
    }
}

/// Every answer takes a while.
struct Late(Env, MemoryRegisters);

impl Registers for Late {
    fn last_known_checkpoint(&self, volume: VolumeId) -> Option<xsan_types::CheckpointRef> {
        self.1.last_known_checkpoint(volume)
    }

    fn source_blocks(&self, volume: VolumeId) -> u64 {
        self.1.source_blocks(volume)
    }

    fn mark_suspect(&self, volume: VolumeId, reason: &str) -> BoxFuture<'static, Result<(), RegisterError>> {
        self.1.mark_suspect(volume, reason)
    }

    fn read(&self, volume: VolumeId) -> BoxFuture<'static, Result<Register, RegisterError>> {
        let (pause, read) = (self.0.sleep(Duration::from_millis(20)), self.1.read(volume));
        Box::pin(async move {
            pause.await;
            read.await
        })
    }

    fn change(
        &self,
        volume: VolumeId,
        generation: Generation,
        version: u64,
        token: ChangeToken,
        change: RegisterChange,
    ) -> BoxFuture<'static, Result<Register, RegisterError>> {
        self.1.change(volume, generation, version, token, change)
    }
}

/// Runs `request` while devices refuse all calls from the `nth` on, and the register takes its time.
async fn while_devices_refuse(env: &Env, nth: u64, request: impl AsyncFnOnce(&Volume)) {
    const CALLS: u64 = 400;
    let rig = Rig::new(env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
    let mut config = rig.config(Rig::tuning());
    config.registers = Arc::new(Late(env.clone(), rig.registers.clone()));
    let volume = Volume::open(config).await.expect("the volume opens");
    volume.write(0, Buf::copied(&[1; BLOCK_BYTES as usize]), false).await.expect("a write");
    let before = rig.store.calls();
    (nth..nth + CALLS).for_each(|call| rig.store.plan(call, Fault::Refuse));
    let repair = async {
        env.sleep(Duration::from_millis(10)).await;
        let calls = rig.store.calls() - before;
        assert!(calls < CALLS / 4, "{calls} calls while the register is asked, refused from call {nth} on");
        rig.store.clear_plans();
    };
    futures::join!(request(&volume), repair);
}

/// A member that is gone refuses at once. Who asks it again at once leaves no turn to anything else in the process.
/// Then not even the register's answer comes, which ends it.
#[test]
fn a_member_that_is_gone_is_not_asked_again_and_again_while_the_register_is_waited_for() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let env = OsRuntime::current();
        for nth in 0..24 {
            while_devices_refuse(&env, nth, async |volume| {
                // Whole rows: they are acknowledged only after the members were asked once more.
                let rows = Buf::copied(&vec![1; 64 * BLOCK_BYTES as usize]);
                volume.write(0, rows, false).await.expect("a write");
            })
            .await;
        }
        while_devices_refuse(&env, 0, async |volume| volume.flush().await.expect("a flush")).await;
    });
}

/// Found by a simulated cluster (seed 0x1312d18): the answer to a checkpoint was taken for that to a journal set, which had been refused. Its
/// volume could not be taken over any more.
#[test]
fn only_a_journal_set_that_the_register_has_serves() {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(async {
        let env = OsRuntime::current();
        let rig = Rig::new(&env, 1, Scheme::rs(4, 2).unwrap(), false, AckPolicy::Replicated);
        let slow = Slow { env: env.clone(), registers: rig.registers.clone(), checkpoints: watch::Sender::new(0) };
        let mut config = rig.config(Rig::tuning());
        config.registers = Arc::new(slow);
        let volume = Volume::open(config).await.expect("the volume opens");
        for round in 1..=16u8 {
            let data = || Buf::copied(&vec![round; BLOCK_BYTES as usize]);
            volume.write(BLOCK_BYTES, data(), false).await.expect("a write");
            // A member fails while one call of a checkpoint takes long: each call in its turn.
            rig.store.plan(u64::from(round), Fault::Stall);
            let fails = async {
                env.sleep(Duration::from_millis(5)).await;
                let failed = volume.status().members[0].device;
                rig.store.stop(failed);
                let written = volume.write(0, data(), false);
                env.sleep(Duration::from_millis(5)).await;
                rig.store.clear_plans();
                rig.store.release();
                written.await.expect("a write");
                rig.store.start(failed);
            };
            let (checkpoint, ()) = futures::join!(volume.checkpoint(), fails);
            checkpoint.expect("a checkpoint");
            let registered = rig.registers.get(VOLUME).and_then(|register| register.set).expect("a set");
            let devices: Vec<_> = registered.members.iter().map(|member| member.device).collect();
            let serving: Vec<_> = volume.status().members.iter().map(|member| member.device).collect();
            assert_eq!(devices, serving, "round {round}");
        }
    });
}

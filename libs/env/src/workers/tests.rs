use super::*;
use crate::os_disk::{Backend, DiskOptions, IoDriver};
use crate::runtime::AbortOnDrop;
use crate::{BufPool, Stream};
use tempfile::TempDir;

/// The worker on which `env` starts a task.
async fn worker_of(env: &Env) -> Option<usize> {
    let (sender, receiver) = oneshot::channel();
    env.spawn("test", async move { sender.send(current()).expect("the test waits") });
    receiver.await.expect("it ran")
}

/// Blocks the thread of `env` until the result is dropped.
async fn block(env: &Env) -> std::sync::mpsc::Sender<()> {
    let ((release, released), (started, is_started)) = (std::sync::mpsc::channel(), oneshot::channel());
    env.spawn("blocked", async move {
        started.send(()).expect("the test waits");
        let _ = released.recv();
    });
    is_started.await.expect("it runs");
    release
}

#[tokio::test]
async fn a_task_starts_on_the_callers_thread_unless_its_env_is_bound() {
    let env = start(2).expect("workers");
    assert_eq!(worker_of(&env).await, None);
    let envs = [env.clone(), env.on_worker(0), env.on_control()];
    let found = async move { futures::future::join_all(envs.iter().map(worker_of)).await };
    assert_eq!(env.on_worker(1).run("test", found).await, [Some(1), Some(0), None]);
}

#[tokio::test]
async fn work_is_spread_by_kind_and_counts_until_its_env_is_dropped() {
    let env = start(3).expect("workers");
    let mut volumes: Vec<Env> = (0..4).map(|_| env.assign(Work::Volume)).collect();
    let disk = env.assign(Work::Disk);
    let loads = || env.worker_loads().iter().map(|load| (load.volumes, load.disks)).collect::<Vec<_>>();
    assert_eq!(loads(), [(2, 0), (1, 1), (1, 0)]);
    drop((disk, volumes.remove(2)));
    assert_eq!(loads(), [(2, 0), (1, 0), (0, 0)]);
    assert_eq!(worker_of(&env.assign(Work::Volume)).await, Some(2));
    let requested_by_worker = async move { worker_of(&volumes[0].assign(Work::Volume)).await };
    assert_eq!(env.on_worker(0).run("test", requested_by_worker).await, Some(0));
}

#[test]
fn a_disk_stays_on_its_numa_node_even_if_another_has_less_work() {
    let assigned = [[0, 0, 0, 0], [0, 3, 0, 0], [0, 2, 0, 0]];
    assert_eq!(least_loaded(&assigned, Work::Disk, |worker| worker > 0), 2);
    assert_eq!(least_loaded(&assigned, Work::Disk, |_| false), 0);
}

#[tokio::test]
async fn dropping_the_result_of_run_cancels_the_work() {
    let (held, dropped) = oneshot::channel::<()>();
    let env = start(1).expect("workers");
    drop(env.on_worker(0).run("test", async move {
        let _held = held;
        std::future::pending::<()>().await;
    }));
    assert!(dropped.await.is_err());
}

#[tokio::test]
async fn a_blocked_worker_delays_no_timer_socket_or_disk_request_of_other_threads() {
    let (env, dir) = (start(2).expect("workers"), TempDir::new().expect("a directory"));
    let pool = BufPool::for_workers(&env, 16 << 20, 1 << 20);
    let driver = IoDriver::start(&env, &pool, Backend::Auto).expect("a driver");
    let disk = driver.open_disk(DiskOptions::create(dir.path().join("disk"), 1 << 20)).await.expect("a disk");
    let pair = env.on_worker(0).run("test", async { tokio::net::UnixStream::pair() });
    let (mut near, far) = pair.await.map(|(near, far)| (Stream::Unix(near), far)).expect("sockets");
    let mut far = far.into_std().expect("a socket");
    // It has both the disk and the socket.
    assert_eq!(env.worker_loads()[0].disks, 1);
    let blocked = block(&env.on_worker(0)).await;
    env.sleep(Duration::from_millis(1)).await;
    std::io::Write::write_all(&mut far, &[7; 4096]).expect("sent");
    let (sleeper, written) = (env.on_worker(0), Arc::clone(&disk));
    let write = async move {
        near.register_here().expect("registered");
        let mut data = pool.get(4096);
        near.read_exact(&mut data).await.expect("received");
        sleeper.sleep(Duration::from_millis(1)).await;
        written.write(0, data.freeze()).await.expect("written");
    };
    env.on_worker(1).run("test", write).await;
    drop(blocked);
    assert_eq!(*disk.read(0, crate::BufMut::heap(4096)).await.expect("read"), [7; 4096]);
}

#[tokio::test]
async fn a_buffer_returns_to_the_pool_of_its_worker() {
    let env = start(2).expect("workers");
    let pool = BufPool::for_workers(&env, 0, 1 << 20);
    let address_on = async |worker| {
        let pool = pool.clone();
        env.on_worker(worker).run("test", async move { pool.get(4096) }).await.as_ptr().addr()
    };
    let (first, second) = (address_on(0).await, address_on(1).await);
    assert_ne!(first, second);
    assert_eq!([address_on(0).await, address_on(1).await], [first, second]);
}

/// A task of `env` that answers each question with its worker, after it has pinned or unpinned itself.
fn pinner(env: &Env) -> (TaskHandle, impl AsyncFn(bool) -> Option<usize>) {
    let (ask, mut questions) = tokio::sync::mpsc::channel::<(bool, oneshot::Sender<_>)>(1);
    let own = env.clone();
    let task = env.spawn("test", async move {
        while let Some((is_pinned, answer)) = questions.recv().await {
            own.pin_to_worker(is_pinned);
            // A move happens here.
            crate::yield_now().await;
            answer.send(current()).expect("the test waits");
        }
    });
    (task, async move |is_pinned| {
        let (answer, worker) = oneshot::channel();
        ask.send((is_pinned, answer)).await.expect("it runs");
        worker.await.expect("it answers")
    })
}

#[tokio::test]
async fn the_tasks_of_a_volume_move_together_unless_they_are_pinned() {
    let env = start(2).expect("workers");
    let volume = env.assign(Work::Volume);
    let (task, worker_if_pinned) = pinner(&volume);
    assert_eq!(worker_if_pinned(true).await, Some(0));
    volume.move_to_worker(1);
    assert_eq!([worker_of(&volume).await, worker_if_pinned(true).await], [Some(0); 2]);
    assert!(volume.is_moving());
    assert_eq!([worker_if_pinned(false).await, worker_of(&volume).await], [Some(1); 2]);
    assert_eq!(env.worker_loads().iter().map(|load| load.volumes).collect::<Vec<_>>(), [0, 1]);
    task.abort();
    task.join().await;
}

#[tokio::test]
async fn light_volumes_come_to_share_a_worker_and_part_when_it_is_overloaded() {
    let env = start(2).expect("workers");
    let is_heavy = Arc::new(std::sync::atomic::AtomicBool::new(false));
    let load = |volume: Env| {
        let (own, is_heavy) = (volume.clone(), Arc::clone(&is_heavy));
        AbortOnDrop(volume.spawn("test", async move {
            loop {
                match is_heavy.load(Ordering::Relaxed) {
                    true => crate::yield_now().await,
                    false => own.sleep(Duration::from_millis(2)).await,
                }
            }
        }))
    };
    let _tasks = [env.assign(Work::Volume), env.assign(Work::Volume)].map(load);
    for (heavy, expected) in [(false, [2, 0]), (true, [1, 1])] {
        is_heavy.store(heavy, Ordering::Relaxed);
        let is_reached = async {
            while env.worker_loads().iter().map(|load| load.volumes).ne(expected) {
                env.sleep(Duration::from_millis(10)).await;
            }
        };
        env.timeout(Duration::from_secs(60), is_reached).await.expect("the volumes move");
    }
}

#[tokio::test]
async fn large_requests_avoid_occupied_workers() {
    let env = start(4).expect("workers");
    let helpers = async |occupied: [bool; 4]| {
        let (workers, own) = (&env.placement().expect("workers").group.workers, env.clone());
        workers.iter().zip(occupied).for_each(|(worker, it)| worker.is_occupied.store(it, Ordering::Relaxed));
        let helper = move |nth| own.on_other_worker(nth)?.placement()?.worker();
        env.on_worker(1).run("test", async move { [0, 1, 2].map(helper).map(Option::unwrap) }).await
    };
    assert_eq!(helpers([false, false, true, false]).await, [3, 0, 3]);
    assert_eq!(helpers([true; 4]).await, [2, 3, 0]);
}

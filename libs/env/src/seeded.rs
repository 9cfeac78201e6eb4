//! Seeds the random numbers that tokio uses internally, for simulations.

/// Runs `simulation` with tokio's thread-local generator derived from `seed`.
///
/// That generator decides the order in which a `watch` channel wakes its receivers. Only a runtime can seed it, and only with
/// `--cfg tokio_unstable` (`.cargo/config.toml`). Without that option, two runs of one seed can diverge.
///
/// # Panics
/// The calling thread is running a tokio runtime.
#[cfg(tokio_unstable)]
pub fn with_tokio_seed<T>(seed: u64, simulation: impl FnOnce() -> T) -> T {
    let seed = tokio::runtime::RngSeed::from_bytes(&seed.to_le_bytes());
    let runtime = tokio::runtime::Builder::new_current_thread().rng_seed(seed).build();
    // The simulation never returns to this runtime, so an exhausted budget would never be renewed.
    let simulation = tokio::task::coop::unconstrained(async { simulation() });
    // Through the handle, so that there is no scheduler to which `yield_now` could defer its wake-up.
    runtime.expect("a runtime without drivers needs no resources").handle().block_on(simulation)
}

/// Runs `simulation`. Without `--cfg tokio_unstable`, tokio's generator cannot be seeded, and two runs can diverge.
#[cfg(not(tokio_unstable))]
pub fn with_tokio_seed<T>(_seed: u64, simulation: impl FnOnce() -> T) -> T {
    simulation()
}

#[cfg(all(test, tokio_unstable))]
mod tests {
    use super::with_tokio_seed;
    use futures::stream::FuturesUnordered;
    use futures::{FutureExt, StreamExt};
    use tokio::sync::watch;

    fn order_of_wake_ups() -> Vec<u32> {
        let (sender, receiver) = watch::channel(());
        let wait = |number| {
            let mut receiver = receiver.clone();
            async move { receiver.changed().await.map(|()| number).unwrap() }
        };
        let mut waiting: FuturesUnordered<_> = (0..200).map(wait).collect();
        assert!(waiting.next().now_or_never().is_none());
        sender.send_replace(());
        waiting.collect().now_or_never().expect("all were woken")
    }

    #[test]
    fn the_seed_decides_the_order_in_which_a_watch_channel_wakes_its_receivers() {
        let [first, again, other] = [1, 1, 2].map(|seed| with_tokio_seed(seed, order_of_wake_ups));
        assert_eq!(first, again);
        assert_ne!(first, other);
    }
}

//! Decides which volumes and connections change their worker (docs/design/scheduling.md#balancing). Pure.
//!
//! Work that shares a worker also shares its system calls and wake-ups. So light work is packed onto few workers, and an overloaded
//! worker passes half of its work on. All loads are fractions of one CPU.

/// A worker takes more light work up to this load.
const PACKED_LOAD: f64 = 0.4;
/// Above this load, requests wait noticeably for each other.
const OVERLOAD: f64 = 0.6;
/// An overloaded worker keeps more than this share of its load, and therefore its heaviest item.
const KEPT_MIN: f64 = 0.4;
/// A worker that sleeps less than this is overloaded however little CPU time it gets.
const IDLE_MIN: f64 = 0.1;

/// A worker in the last interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sample {
    pub cpu: f64,
    /// Unlike `cpu`, this includes the time in which it was preempted or blocked.
    pub busy: f64,
    /// The same over several intervals. On a host without free CPUs, single ones vary too much to act on.
    pub mean_busy: f64,
    pub numa_node: Option<usize>,
}

impl Sample {
    fn takes_work(&self) -> bool {
        self.busy <= 1.0 - IDLE_MIN && self.mean_busy <= OVERLOAD
    }

    pub(super) fn is_overloaded(&self) -> bool {
        self.cpu > OVERLOAD || self.mean_busy > 1.0 - IDLE_MIN
    }
}

/// A volume or a connection that ran in the last interval.
#[derive(Clone, Copy, Debug)]
pub(super) struct Item {
    pub worker: usize,
    /// The time in its own tasks.
    pub time: f64,
    /// It has been on its worker for long enough to leave it for a fuller one.
    pub may_pack: bool,
}

/// Returns the index and the new worker of each item that should move.
pub(super) fn plan(samples: &[Sample], items: &[Item]) -> Vec<(usize, usize)> {
    let mut by_worker = vec![Vec::new(); samples.len()];
    items.iter().enumerate().for_each(|(index, item)| by_worker[item.worker].push(index));
    let mut loads: Vec<f64> = samples.iter().map(|sample| sample.cpu).collect();
    let mut moves = Vec::new();
    for (worker, mut own) in by_worker.into_iter().enumerate() {
        let sample = samples[worker];
        // The worker's links and ring work for its items too, and that load would follow them.
        let scale = sample.cpu / own.iter().map(|index| items[*index].time).sum::<f64>();
        own.sort_by(|a, b| items[*a].time.total_cmp(&items[*b].time));
        for index in own {
            let load = items[index].time * scale;
            let target = if sample.is_overloaded() {
                let keeps_enough = loads[worker] - load > sample.cpu * KEPT_MIN;
                relief(samples, &loads, worker, load).filter(|_| keeps_enough)
            } else {
                let is_near = |other: &usize| samples[*other].numa_node == sample.numa_node;
                (0..worker).filter(is_near).find(|other| items[index].may_pack && fits(samples, &loads, *other, load))
            };
            if let Some(target) = target {
                loads[worker] -= load;
                loads[target] += load;
                moves.push((index, target));
            }
        }
    }
    moves
}

fn fits(samples: &[Sample], loads: &[f64], worker: usize, load: f64) -> bool {
    samples[worker].takes_work() && loads[worker] + load <= PACKED_LOAD
}

/// The first worker on which `load` fits, preferably a near one. Otherwise the least loaded one, if it stays below `from`.
fn relief(samples: &[Sample], loads: &[f64], from: usize, load: f64) -> Option<usize> {
    let others = || (0..samples.len()).filter(|other| *other != from && samples[*other].takes_work());
    let is_far = |other: &usize| samples[*other].numa_node != samples[from].numa_node;
    let fitting = others().filter(|other| fits(samples, loads, *other, load)).min_by_key(is_far);
    let least = || others().min_by(|a, b| loads[*a].total_cmp(&loads[*b]));
    fitting.or_else(|| least().filter(|other| loads[*other] + load < loads[from] - load / 2.0))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Workers whose only load is that of their items.
    fn samples(workers: usize, items: &[Item]) -> Vec<Sample> {
        let sample = |worker| {
            let cpu = items.iter().filter(|item| item.worker == worker).map(|item| item.time).sum::<f64>().min(1.0);
            Sample { cpu, busy: cpu, mean_busy: cpu, numa_node: None }
        };
        (0..workers).map(sample).collect()
    }

    fn items(placed: impl IntoIterator<Item = (usize, f64)>) -> Vec<Item> {
        placed.into_iter().map(|(worker, time)| Item { worker, time, may_pack: true }).collect()
    }

    /// The number of items on each used worker, once nothing moves any more.
    fn settled(workers: usize, mut items: Vec<Item>) -> Vec<usize> {
        for _ in 0..10 {
            let moves = plan(&samples(workers, &items), &items);
            if moves.is_empty() {
                let count = |worker| items.iter().filter(|item| item.worker == worker).count();
                return (0..workers).map(count).filter(|count| *count > 0).collect();
            }
            moves.into_iter().for_each(|(index, target)| items[index].worker = target);
        }
        panic!("the items keep moving: {items:?}");
    }

    #[test]
    fn light_work_shares_few_workers() {
        assert_eq!(settled(32, items((0..32).map(|worker| (worker, 0.03)))), [13, 13, 6]);
    }

    #[test]
    fn heavy_work_gets_a_worker_each() {
        assert_eq!(settled(32, items([(0, 0.9); 16])), [1; 16]);
        assert_eq!(settled(4, items([(0, 0.9), (0, 0.02), (0, 0.02)])), [1, 2]);
    }

    #[test]
    fn any_load_settles() {
        let mut random = xsan_types::Random::new(81);
        for _ in 0..500 {
            let (workers, largest) = (1 + random.below(16), [20, 200, 1000][random.below(3) as usize]);
            let count = random.below(40);
            let placed = (0..count).map(|_| (random.below(workers) as usize, (1 + random.below(largest)) as f64 / 1e3));
            settled(workers as usize, items(placed));
        }
    }

    #[test]
    fn nothing_is_packed_onto_a_blocked_worker_or_another_numa_node() {
        let items = items([(2, 0.1)]);
        let mut samples = samples(3, &items);
        samples[0].busy = 1.0;
        assert_eq!(plan(&samples, &items), [(0, 1)]);
        samples[1].numa_node = Some(1);
        assert_eq!(plan(&samples, &items), []);
    }

    #[test]
    fn a_worker_that_keeps_waiting_for_a_cpu_passes_work_on() {
        let items = items([(0, 0.1), (0, 0.1)]);
        let mut samples = samples(2, &items);
        samples[0].busy = 1.0;
        assert_eq!(plan(&samples, &items), []);
        samples[0].mean_busy = 1.0;
        assert_eq!(plan(&samples, &items), [(0, 1)]);
        samples[1].mean_busy = 0.8;
        assert_eq!(plan(&samples, &items), [], "it would only come back");
    }
}

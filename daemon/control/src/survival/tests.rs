use super::*;
use crate::what_if::outlook;
use raft_meta::{AckPolicy, Command, NodeState, Outcome};
use serde_json::json;
use xsan_api::{EngineStatus, MetadataRole};
use xsan_cluster::report::{NodeReport, Space, layout};
use xsan_placement::{DeviceState, FailureDomain};
use xsan_types::{
    ChangeToken, ClusterId, Generation, Incarnation, JournalSet, RegisterChange, Scheme, SetId, SetMember,
};

/// Node N has device N. Node 1 serves the only volume, whose journal is on nodes 1 and 2. Up to three nodes vote.
pub(crate) struct Cluster {
    pub state: MetaState,
    pub volume: VolumeId,
    pub down: Vec<u32>,
    /// What the owner reports; `None`: it has not asked the devices.
    pub lacks: Option<Vec<u32>>,
    pub gaps: Option<Vec<Vec<u32>>>,
}

fn devices(numbers: &[u32]) -> BTreeSet<DeviceId> {
    numbers.iter().map(|number| DeviceId((*number).into())).collect()
}

fn stopping(numbers: &[u32]) -> Scenario {
    Scenario { stopped: numbers.iter().copied().map(NodeId).collect(), ..Scenario::default() }
}

impl Cluster {
    pub fn new(nodes: u32, scheme: &str) -> Self {
        let mut state = MetaState::new(ClusterId(1), false);
        for number in 1..=nodes {
            let [name, host] = [format!("n{number}"), format!("h{number}")].map(|text| text.parse().expect("a name"));
            let (node, device) = (NodeId(number), DeviceId(number.into()));
            state.apply(&Command::AddNode { name, host, rack: None, zone: None }).expect("added");
            state.apply(&Command::AddDevice { device, node, capacity: 1 << 30 }).expect("added");
            state.apply(&Command::SetNodeState { node, state: NodeState::Up }).expect("up");
        }
        let scheme =
            if scheme == "2" { Scheme::replica(2).expect("a scheme") } else { scheme.parse().expect("a scheme") };
        let (name, ack) = ("p".parse().expect("a name"), AckPolicy::Replicated);
        let pool = Command::CreatePool { name, scheme, failure_domain: None, pg_count: Some(32), ack };
        let Ok(Outcome::Pool(pool)) = state.apply(&pool) else { panic!("a pool") };
        let volume = Command::CreateVolume { name: "v".parse().expect("a name"), pool, size: 4096, ack: None };
        let Ok(Outcome::Volume(volume)) = state.apply(&volume) else { panic!("a volume") };
        let members = devices(&[1, 2]).into_iter().map(|device| SetMember { device, incarnation: Incarnation(1) });
        let set = JournalSet { id: SetId { generation: Generation(1), number: 1 }, members: members.collect() };
        for change in [RegisterChange::Take, RegisterChange::Commit { set, checkpoint: None }] {
            let register = state.volumes[&volume].register();
            let (generation, version) = (register.generation, register.version);
            let token = ChangeToken(u128::from(version) + 1);
            state.apply(&Command::ChangeRegister { volume, generation, version, token, change }).expect("changed");
        }
        Self { state, volume, down: Vec::new(), lacks: Some(Vec::new()), gaps: Some(Vec::new()) }
    }

    fn pool(&self) -> &Pool {
        self.state.pools.values().next().expect("a pool")
    }

    fn report(&self, number: u32) -> NodeReport {
        let device = xsan_cluster::report::DeviceReport {
            id: DeviceId(number.into()),
            capacity: 1 << 30,
            used: 0,
            shards: 0,
            members: 0,
            failed: false,
            lacks_room: false,
            write_through: None,
            io: Default::default(),
        };
        let mut report = NodeReport { devices: vec![device], ..NodeReport::default() };
        if number == 1 {
            let engine = EngineStatus { segments_with_holes: self.gaps.iter().flatten().count(), ..Default::default() };
            let served = json!({ "state": "serving", "size": 4096, "clients": 1, "engine": engine });
            report.volumes.insert(self.volume, serde_json::from_value(served).expect("a report"));
            let asked = json!({ "epoch": self.state.epoch, "layout": layout(&self.state, self.pool()) });
            let asked = self.lacks.as_ref().map(|_| asked);
            let finding =
                json!({ "volume": self.volume, "generation": 1, "asked": asked, "lacks": [], "is_last": false });
            report.findings.push(xsan_cluster::report::Finding {
                lacks: devices(self.lacks.as_deref().unwrap_or_default()),
                gaps: self.gaps.as_ref().map(|gaps| gaps.iter().map(|gap| devices(gap)).collect()),
                ..serde_json::from_value(finding).expect("a finding")
            });
        }
        report
    }

    pub fn facts(&self) -> Facts {
        let voters = if self.state.nodes.len() < 3 { 1 } else { 3 };
        let node = |&id: &NodeId| NodeFacts {
            id,
            state: if self.down.contains(&id.0) { NodeState::Down } else { NodeState::Up },
            since_millis: 0,
            reason: String::new(),
            address: String::new(),
            metadata: Some(if id.0 <= voters { MetadataRole::Voter } else { MetadataRole::Learner }),
            report: (!self.down.contains(&id.0)).then(|| self.report(id.0)),
            while_down: None,
        };
        let (view, nodes) = (self.state.clone().into(), self.state.nodes.keys().map(node).collect());
        Facts { view, metadata_answers: true, nodes, unplaced: None, io_backend: "", dir: "".into() }
    }

    fn verdict(&self, scenario: &Scenario) -> Verdict {
        assess(&self.facts(), scenario).volumes[&self.volume].clone()
    }

    /// For each volume at risk: whether the loss is certain, and whether only a check is pending.
    fn loss(&self, destroyed: &[u32]) -> Vec<(bool, bool)> {
        data_loss(&self.facts(), &devices(destroyed)).iter().map(|it| (it.is_certain, it.is_pending)).collect()
    }
}

#[test]
fn an_attached_volume_that_was_never_written_is_not_at_risk_from_offline_disks() {
    let is_at_risk = |down: &[u32], destroyed: &[u32], live_bytes| {
        let cluster = Cluster { down: down.to_vec(), ..Cluster::new(5, "2+1") };
        let mut facts = cluster.facts();
        let served = facts.nodes[0].report.as_mut().and_then(|report| report.volumes.get_mut(&cluster.volume));
        served.expect("node 1 serves it").space = Some(Space { live_bytes, ..Space::default() });
        !data_loss(&facts, &devices(destroyed)).is_empty()
    };
    assert!(!is_at_risk(&[4, 5], &[4], 0));
    assert!(is_at_risk(&[4, 5], &[4], 4096));
    assert!(is_at_risk(&[4], &[5], 0), "its guest can still write to that disk");
}

#[test]
fn a_loss_is_still_reported_after_a_hand_over_until_the_new_owner_has_checked() {
    for (lacks, is_lost) in [(None, true), (Some(vec![2]), false)] {
        let cluster = Cluster { lacks, gaps: Some(vec![vec![2]]), ..Cluster::new(3, "2+1") };
        let fault = json!({ "is_lost": true, "why": "lost" });
        let last = json!({ "volume": cluster.volume, "generation": 0, "lacks": [], "is_last": true, "fault": fault });
        let mut facts = cluster.facts();
        facts.nodes[2].report.as_mut().expect("a report").findings.push(serde_json::from_value(last).expect("valid"));
        assert_eq!(assess(&facts, &Scenario::default()).volumes[&cluster.volume].fate == Fate::Lost, is_lost);
    }
}

#[test]
fn a_failed_disk_does_not_make_up_for_a_host_that_is_down() {
    let cluster = Cluster { down: vec![3], ..Cluster::new(3, "2+1") };
    let mut facts = cluster.facts();
    facts.nodes[1].report.as_mut().expect("a report").devices[0].failed = true;
    let verdict = &assess(&facts, &Scenario::default()).volumes[&cluster.volume];
    assert_eq!((verdict.fate, &verdict.waits_for, verdict.needed_back), (Fate::Waits, &devices(&[2, 3]), 1));
}

#[test]
fn a_healthy_volume_survives_what_its_scheme_tolerates() {
    let cluster = Cluster::new(6, "4+2");
    let fates = [&[][..], &[6], &[5, 6], &[4, 5, 6]].map(|nodes| cluster.verdict(&stopping(nodes)));
    assert_eq!(fates.each_ref().map(|it| it.spare), [Some(2), Some(1), Some(0), Some(0)]);
    assert_eq!(fates.map(|it| it.fate), [Fate::Readable, Fate::Readable, Fate::Readable, Fate::Waits]);
    assert_eq!([cluster.loss(&[5, 6]), cluster.loss(&[4, 5, 6])], [vec![], vec![(true, false)]]);
}

#[test]
fn data_written_without_one_host_needs_the_others() {
    let mut cluster = Cluster::new(3, "2+1");
    (cluster.down, cluster.lacks) = (vec![2], Some(vec![2, 3]));
    // An older release reports no gaps.
    for gaps in [Some(vec![vec![2, 3]]), None] {
        cluster.gaps = gaps;
        let verdict = cluster.verdict(&Scenario::default());
        assert_eq!((verdict.fate, verdict.waits_for), (Fate::Waits, devices(&[2])));
        assert_eq!(cluster.loss(&[2]), [(true, false)]);
    }
    let refusal = check_consent(&cluster.facts(), &devices(&[2]), false).expect_err("refused");
    assert_eq!(refusal.to_string(), "this would lose data of volume v (too few shards are on other disks)");
    check_consent(&cluster.facts(), &devices(&[2]), true).expect("accepted");
}

#[test]
fn stand_ins_make_up_for_missing_shards_as_far_as_the_owner_says() {
    let mut cluster = Cluster::new(3, "2+1");
    (cluster.lacks, cluster.gaps) = (Some(vec![3]), Some(vec![vec![3]]));
    let outcome = |survives, stopped: &[u32]| {
        let mut facts = cluster.facts();
        facts.nodes[0].report.as_mut().expect("a report").findings[0].protection.survives = survives;
        let verdict = &assess(&facts, &stopping(stopped)).volumes[&cluster.volume];
        (verdict.fate, verdict.spare)
    };
    assert_eq!([outcome(None, &[]), outcome(None, &[2])], [(Fate::Readable, Some(0)), (Fate::Waits, Some(0))]);
    assert_eq!([outcome(Some(1), &[]), outcome(Some(1), &[2])], [(Fate::Readable, Some(1)), (Fate::Readable, Some(0))]);
    assert_eq!(outcome(Some(0), &[2]).0, Fate::Waits);
}

#[test]
fn a_rebuild_is_not_taken_for_a_second_failure_and_does_not_hide_one() {
    let mut cluster = Cluster::new(4, "2+1");
    let pool = cluster.pool().id;
    cluster.state.apply(&Command::SetDeviceState { device: DeviceId(4), state: DeviceState::Out }).expect("out");
    cluster.state.apply(&Command::PlanMove { pool, holes_allowed: false }).expect("planned");
    (cluster.down, cluster.lacks, cluster.gaps) = (vec![4], Some(vec![1, 2, 3]), Some(vec![vec![4]]));
    assert_eq!((cluster.verdict(&Scenario::default()).fate, cluster.loss(&[4])), (Fate::Readable, vec![]));
    cluster.gaps = Some(vec![vec![4], vec![3, 4]]);
    assert_eq!((cluster.verdict(&Scenario::default()).fate, cluster.loss(&[4])), (Fate::Waits, vec![(true, false)]));
}

#[test]
fn discarding_one_of_two_offline_hosts_needs_consent() {
    let mut cluster = Cluster::new(5, "2+1");
    cluster.down = vec![4, 5];
    let verdict = cluster.verdict(&Scenario::default());
    assert_eq!((verdict.fate, verdict.needed_back, verdict.waits_for), (Fate::Waits, 1, devices(&[4, 5])));
    assert_eq!(cluster.loss(&[4]), [(false, false)]);
}

#[test]
fn no_loss_is_called_harmless_before_it_is_known_who_lacks_shards() {
    let mut cluster = Cluster::new(3, "2+1");
    let survives = |cluster: &Cluster| outlook(&cluster.facts(), &[NodeId(3)].into()).survives;
    assert_eq!((survives(&cluster), cluster.loss(&[3])), (Some(true), vec![]));
    cluster.lacks = None;
    for gaps in [vec![], vec![vec![2]]] {
        cluster.gaps = Some(gaps);
        assert_eq!((survives(&cluster), cluster.loss(&[3])), (None, vec![(false, true)]));
    }
}

#[test]
fn two_hosts_survive_neither_for_guests() {
    let cluster = Cluster::new(2, "2");
    let [first, second] = [1, 2].map(|node| assess(&cluster.facts(), &stopping(&[node])));
    assert_eq!([first.quorum.holds, second.quorum.holds], [false, true]);
    assert!(second.volumes[&cluster.volume].lacks_domains);
    assert_eq!(
        assess(&cluster.facts(), &Scenario::default()).quorum.spare(&cluster.state, FailureDomain::Host),
        Some(0)
    );
    assert_eq!(cluster.loss(&[2]), [], "the other copy is complete");
}

#[test]
fn two_shards_on_one_host_count_twice() {
    let mut cluster = Cluster::new(3, "2+1");
    cluster.state.devices.get_mut(&DeviceId(3)).expect("a device").node = NodeId(2);
    let mut facts = cluster.facts();
    facts.nodes[1].report.as_mut().expect("a report").devices.extend(cluster.report(3).devices);
    let verdict = &assess(&facts, &Scenario::default()).volumes[&cluster.volume];
    assert_eq!((verdict.fate, verdict.spare), (Fate::Readable, Some(0)));
}

#[test]
fn a_broken_link_makes_the_third_host_indispensable() {
    let cluster = Cluster::new(3, "2+1");
    let (facts, links) = (cluster.facts(), Links([([NodeId(2), NodeId(3)], true)].into()));
    let known = Known::new(&facts.view, facts.reports());
    let outcome = |stopped: &[u32]| {
        let survival = assess_over(&facts, &known, &stopping(stopped), &links);
        (survival.quorum.holds, survival.volumes[&cluster.volume].fate)
    };
    let readable = (true, Fate::Readable);
    assert_eq!([outcome(&[]), outcome(&[3]), outcome(&[1])], [readable, readable, (false, Fate::Waits)]);
}

#[test]
fn another_reason_does_not_hide_blocked_reads() {
    use xsan_cluster::report::WaitCause;
    let cluster = Cluster { down: vec![3], ..Cluster::new(3, "2+1") };
    let mut facts = cluster.facts();
    let served = facts.nodes[0].report.as_mut().and_then(|report| report.volumes.get_mut(&cluster.volume));
    let served = served.expect("served");
    served.wait_for(WaitCause::TooFewShards, "any wording");
    served.wait_for(WaitCause::NoSpace, "any other wording");
    check_consent(&facts, &devices(&[3]), false).expect_err("refused");
}

#[test]
fn a_host_that_reads_are_waiting_for_is_not_discarded_without_consent() {
    let cluster = Cluster { down: vec![3], ..Cluster::new(3, "2+1") };
    assert_eq!(cluster.loss(&[3]), []);
    let mut facts = cluster.facts();
    let served = facts.nodes[0].report.as_mut().and_then(|report| report.volumes.get_mut(&cluster.volume));
    let error = lsm_block::store::StoreError::TooFew { found: 1, needed: 2 };
    served.expect("served").wait_for(xsan_cluster::report::WaitCause::TooFewShards, &format!("1 read waits: {error}"));
    assert_eq!(assess(&facts, &Scenario::default()).volumes[&cluster.volume].waits_for, devices(&[3]));
    assert_eq!(outlook(&facts, &[NodeId(3)].into()).survives, Some(false));
    let refusal = check_consent(&facts, &devices(&[3]), false).expect_err("refused");
    assert!(refusal.to_string().contains("reads are waiting"), "{refusal}");
}

//! Attachments (docs/design/ownership.md#clients): a deletion without `--force` never succeeds while a client is served, even by an owner without a quorum.
//!
//! The owner learns of the metadata only at arbitrary times, may miss the exclusion, and restarts. Its proposals can be applied
//! without its knowledge. One client connects and leaves any number of times. The deletion's last step can be late.

use crate::check::{Model, Steps};
use crate::rules::{Ruled, Rules, read_words, rules};

rules! {
    /// Rules of attachments.
    AttachmentRule {
        AwaitRecord = "await-record", "a client is served only if its record is confirmed";
        CountRecords = "count-records", "the records of a node that does not respond count as clients";
        DistrustRemoved = "distrust-removed", "a record whose removal was proposed is no longer confirmed";
        RemoveFirst = "remove-first", "a node removes its records before it reports a volume as unused";
        OneProposal = "one-proposal", "a node has one proposal in flight, even if nobody waits for it";
    }
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Client {
    #[default]
    Absent,
    Waiting,
    Served,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Deletion {
    #[default]
    None,
    /// It has found no client, and stops if one is recorded.
    Checked,
    /// Its intent is in the metadata, and its last step is in flight.
    Declared,
    Applied,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
enum Proposal {
    #[default]
    None,
    Insertion,
    Removal,
    /// The owner has not learned of it yet.
    Applied {
        confirms: bool,
    },
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
struct Metadata {
    has_record: bool,
    deletion: Deletion,
}

/// Everything.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct State {
    client: Client,
    metadata: Metadata,
    /// What the owner knows of the deletion.
    seen: Deletion,
    is_confirmed: bool,
    proposal: Proposal,
    has_stray_removal: bool,
}

/// The model. It has no bounds.
pub struct Attachments {
    rules: Rules<AttachmentRule>,
}

impl Ruled for Attachments {
    type Rule = AttachmentRule;
    const NAME: &'static str = "attachments";
    const WORDS: &'static str = "none";
    const NEEDED: &'static [(AttachmentRule, &'static str)] = &[
        (AttachmentRule::AwaitRecord, ""),
        (AttachmentRule::CountRecords, ""),
        (AttachmentRule::DistrustRemoved, ""),
        (AttachmentRule::RemoveFirst, ""),
        (AttachmentRule::OneProposal, ""),
    ];

    fn build(words: &[&str], rules: Rules<AttachmentRule>) -> Result<Self, String> {
        read_words(words, |_, _| None)?;
        Ok(Self { rules })
    }
}

impl Model for Attachments {
    type State = State;

    fn initial(&self) -> State {
        State::default()
    }

    fn successors(&self, &state: &State, steps: &mut Steps<State>) {
        let State { client, metadata: Metadata { has_record, deletion }, seen, is_confirmed, proposal, .. } = state;
        let hold = |rule| self.rules.hold(rule);
        let mut add = |is_possible: bool, next: State, what: &str| {
            if is_possible {
                steps.add(next, || what.to_owned());
            }
        };
        let with = |has_record, deletion| State { metadata: Metadata { has_record, deletion }, ..state };

        let (is_absent, waits) = (client == Client::Absent, client == Client::Waiting);
        add(is_absent, State { client: Client::Waiting, ..state }, "the client connects");
        add(!is_absent, State { client: Client::Absent, ..state }, "the client leaves");
        let may_serve =
            (is_confirmed || !hold(AttachmentRule::AwaitRecord)) && matches!(seen, Deletion::None | Deletion::Checked);
        add(waits && may_serve, State { client: Client::Served, ..state }, "the client is served");
        add(waits && deletion == Deletion::Declared, with(has_record, Deletion::None), "the intent is revoked");
        add(true, State { seen: deletion, ..state }, "the owner catches up");
        let restarted =
            State { metadata: state.metadata, seen: deletion, is_confirmed: has_record, ..State::default() };
        add(true, restarted, "the owner restarts, and opens the volume with a quorum");

        let is_idle = proposal == Proposal::None;
        add(
            is_idle && !is_absent && !is_confirmed,
            State { proposal: Proposal::Insertion, ..state },
            "a record is proposed",
        );
        let removing = State {
            proposal: Proposal::Removal,
            is_confirmed: is_confirmed && !hold(AttachmentRule::DistrustRemoved),
            ..state
        };
        add(is_idle && is_absent, removing, "a removal is proposed");
        add(!is_idle, State { proposal: Proposal::None, ..state }, "the proposal times out");
        let abandoned = State { proposal: Proposal::None, has_stray_removal: true, ..state };
        add(proposal == Proposal::Removal && !hold(AttachmentRule::OneProposal), abandoned, "the removal is abandoned");
        add(state.has_stray_removal, State { has_stray_removal: false, ..with(false, deletion) }, "it is applied late");
        let applied =
            |confirms, deletion| State { proposal: Proposal::Applied { confirms }, ..with(confirms, deletion) };
        let stopped = if deletion == Deletion::Checked { Deletion::None } else { deletion };
        add(proposal == Proposal::Insertion, applied(true, stopped), "the record is stored");
        add(proposal == Proposal::Removal, applied(false, deletion), "the record is removed");
        let learned = State {
            proposal: Proposal::None,
            is_confirmed: proposal == Proposal::Applied { confirms: true },
            seen: deletion,
            ..state
        };
        add(matches!(proposal, Proposal::Applied { .. }), learned, "the owner learns the outcome");

        let (begins, checked) = (deletion == Deletion::None, with(has_record, Deletion::Checked));
        add(begins && !(has_record && hold(AttachmentRule::CountRecords)), checked, "the owner misses the exclusion");
        let is_removed = is_idle && !has_record || !hold(AttachmentRule::RemoveFirst);
        add(begins && is_absent && is_removed, checked, "the owner reports no client");
        add(deletion == Deletion::Checked, with(has_record, Deletion::Declared), "the deletion declares its intent");
        add(deletion == Deletion::Declared, with(false, Deletion::Applied), "the deletion is applied");
    }

    fn violation(&self, state: &State) -> Option<&'static str> {
        (state.client == Client::Served && state.metadata.deletion == Deletion::Applied)
            .then_some("a client uses a deleted volume")
    }
}

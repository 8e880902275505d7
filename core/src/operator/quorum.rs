//! `quorum`: emits a result when enough members of a fixed set vote for the same proposal in time.
//!
//! A vote names its proposal by correlation id or by partition key. Only the first vote of a member counts. Each
//! proposal ends once: with a result on the main output, or with the number of its votes on `timeout`. It is then
//! remembered until its time is over, so that a late vote does not open it again.
//!
//! If there are too many proposals, the one without a vote for the longest time ends early on `timeout`, and its votes
//! count as lost.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};
use serde_json::Value as Config;

use super::keyed::{Key, Keyed};
use super::scatter::{NUMBERED, WAYS_MAX};
use super::traits::{Flow, Keeps, Traits, Values};
use super::{BuildError, Item, Operator, Out, Table, config};
use crate::registry::{DELIVERY_DROPPED, DropReason};
use crate::value::Value;

const TIMEOUT: usize = 0;

/// Maximum number of proposals that wait for votes.
const PROPOSALS_MAX: usize = 65_536;

#[derive(Clone, Copy, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "snake_case")]
enum By {
    Correlation,
    Key,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Settings {
    members: usize,
    threshold: usize,
    timeout_ns: i64,
    by: By,
}

struct Quorum {
    settings: Settings,
    proposals: Keyed<Proposal>,
    /// Proposals by the time when they end.
    ends: BTreeSet<(i64, Key)>,
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Proposal {
    /// Bit m is set if member m has voted.
    members: u64,
    due: i64,
    /// The votes in order of arrival. Empty once the proposal has its result.
    votes: Vec<Item>,
}

pub(super) fn build(with: &Config) -> Result<Box<dyn Operator>, BuildError> {
    let settings: Settings = config(with)?;
    if !(1..=WAYS_MAX).contains(&settings.members) {
        return Err(BuildError(format!("members must be 1 to {WAYS_MAX}")));
    }
    if !(1..=settings.members).contains(&settings.threshold) {
        return Err(BuildError(
            "threshold must be 1 to the number of members".into(),
        ));
    }
    if settings.timeout_ns <= 0 {
        return Err(BuildError("timeout_ns must be above 0".into()));
    }
    Ok(Box::new(Quorum {
        settings,
        proposals: Keyed::new(PROPOSALS_MAX),
        ends: BTreeSet::new(),
    }))
}

impl Quorum {
    fn list_ends(&mut self) {
        let proposals = self.proposals.iter();
        self.ends = proposals
            .map(|(name, entry)| (entry.state.due, name.clone()))
            .collect();
    }

    fn end_overdue(&mut self, now: i64, out: &mut Out) {
        while self.ends.first().is_some_and(|(due, _)| now >= *due) {
            let Some((_, name)) = self.ends.pop_first() else {
                return;
            };
            if let Some(ended) = self.proposals.take(&name) {
                give_up(ended.state, DropReason::Expired, ended.mark, now, out);
            }
        }
    }
}

/// End a proposal without a result. If it was open, emit the number of its votes.
fn give_up(proposal: Proposal, why: DropReason, mark: u64, now: i64, out: &mut Out) {
    let votes = i64::from(proposal.members.count_ones());
    for vote in &proposal.votes {
        out.drop_held(why, vote);
    }
    if let Some(mut result) = joined(proposal.votes) {
        result.ingest = result.ingest.max(now);
        result.mark(mark);
        out.side(TIMEOUT, result.with(Value::Int(votes)));
    }
}

/// Return the last vote, with all votes as parents.
fn joined(mut votes: Vec<Item>) -> Option<Item> {
    let mut last = votes.pop()?;
    for vote in &votes {
        last.also(vote);
    }
    Some(last.made())
}

impl Operator for Quorum {
    fn traits(&self) -> Traits {
        Traits {
            ports: &NUMBERED[..self.settings.members],
            sides: &["timeout"],
            timed: true,
            flow: Flow::Merge,
            ..Traits::delaying(Keeps::Clocked, Values::Other)
        }
    }

    fn on_item(&mut self, port: usize, item: Item, out: &mut Out) {
        // With a virtual clock, `on_time` may not be called between two items.
        self.end_overdue(item.ingest, out);
        let name = match self.settings.by {
            By::Correlation => item.correlation.clone(),
            By::Key => item.key.clone(),
        };
        if name.is_none() {
            return out.fail("the vote does not name a proposal");
        }
        let now = item.ingest;
        if let Some((gone, oldest)) = self.proposals.evict_for(&name) {
            self.ends.remove(&(oldest.state.due, gone));
            let (why, mark) = (DropReason::OverflowOldest, oldest.mark | DELIVERY_DROPPED);
            give_up(oldest.state, why, mark, now, out);
        }
        let entry = self.proposals.touch(&name);
        let proposal = &mut entry.state;
        if proposal.members == 0 {
            proposal.due = now.saturating_add(self.settings.timeout_ns);
            self.ends.insert((proposal.due, name));
        }
        let ended = proposal.members.count_ones() as usize >= self.settings.threshold;
        if ended || proposal.members >> port & 1 == 1 {
            return; // delivered, and changes nothing
        }
        proposal.members |= 1 << port;
        out.hold(&item);
        proposal.votes.push(item);
        if proposal.votes.len() >= self.settings.threshold {
            let votes = std::mem::take(&mut proposal.votes);
            for vote in &votes {
                out.release(vote);
            }
            if let Some(mut result) = joined(votes) {
                result.mark(std::mem::take(&mut entry.mark));
                out.emit(result);
            }
        }
    }

    fn deadline(&self) -> Option<i64> {
        self.ends.first().map(|(due, _)| *due)
    }

    fn on_time(&mut self, now: i64, out: &mut Out) {
        self.end_overdue(now, out);
    }

    fn resume(&mut self, now: i64) {
        let latest = now.saturating_add(self.settings.timeout_ns);
        for entry in self.proposals.iter_mut() {
            entry.state.due = entry.state.due.min(latest);
        }
        self.list_ends();
    }

    fn roll_back(&mut self, _own: &[u8]) -> Result<(), BuildError> {
        self.proposals.roll_back();
        self.list_ends();
        Ok(())
    }

    fn gauges(&self) -> Vec<(&'static str, u64)> {
        let all = self.proposals.iter();
        let open = all.filter(|(_, entry)| !entry.state.votes.is_empty());
        vec![
            ("open", open.count() as u64),
            ("evicted", self.proposals.evicted()),
        ]
    }

    fn tables(&mut self) -> Vec<&mut dyn Table> {
        vec![&mut self.proposals]
    }

    fn load(&mut self, _state: &[u8]) -> Result<(), BuildError> {
        for entry in self.proposals.iter_mut() {
            for vote in &mut entry.state.votes {
                vote.edge = 0; // the edges of another life are not ours
            }
        }
        Ok(())
    }
}

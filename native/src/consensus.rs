//! Raft for Python. Arguments and results are bytes and plain values, and no lock is held for long.

use meshfold_consensus::message::{Entry, EntryKind, Members, Message, Refused, Snapshot};
use meshfold_consensus::raft::{HardState, Raft as Core, Role, Settings};
use pyo3::exceptions::PyValueError;
use pyo3::prelude::*;
use pyo3::types::PyBytes;

/// Return the CRC32C checksum of bytes.
#[pyfunction]
pub(crate) fn crc32c(data: &[u8]) -> u32 {
    meshfold_consensus::checksum(data)
}

/// (index, term, kind, data)
type Row<'a> = (u64, u64, u8, Bound<'a, PyBytes>);
/// (index, term, members, data)
type State<'a> = (u64, u64, Bound<'a, PyBytes>, Bound<'a, PyBytes>);

/// What the caller has to do now. Handle the fields in this order.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct RaftReady {
    inner: meshfold_consensus::raft::Ready,
}

/// One node of a Raft group. It does no I/O: pass messages and ticks in, and handle what `ready` returns.
#[pyclass(module = "meshfold_native")]
pub(crate) struct Raft {
    inner: Core,
}

fn kind(number: u8) -> PyResult<EntryKind> {
    match number {
        0 => Ok(EntryKind::Empty),
        1 => Ok(EntryKind::Command),
        2 => Ok(EntryKind::Members),
        other => Err(PyValueError::new_err(format!(
            "unknown kind of entry: {other}"
        ))),
    }
}

fn row<'py>(py: Python<'py>, entry: &Entry) -> Row<'py> {
    (
        entry.index,
        entry.term,
        entry.kind as u8,
        PyBytes::new(py, &entry.data),
    )
}

fn members(data: &[u8]) -> PyResult<Members> {
    Members::decode(data).map_err(|why| PyValueError::new_err(why.reason()))
}

fn sendable<'py>(py: Python<'py>, messages: &[Message]) -> Vec<(u64, Bound<'py, PyBytes>)> {
    let messages = messages.iter();
    messages
        .map(|message| (message.to, PyBytes::new(py, &message.encode())))
        .collect()
}

/// Return the initial voters of a group, encoded as `Raft` expects them.
#[pyfunction]
pub(crate) fn raft_members(py: Python<'_>, mut voters: Vec<u64>) -> Bound<'_, PyBytes> {
    voters.sort_unstable();
    voters.dedup();
    let members = Members {
        voters,
        ..Members::default()
    };
    PyBytes::new(py, &members.encode())
}

#[pymethods]
impl RaftReady {
    /// (term, vote) to write to disk, or None if they did not change.
    #[getter]
    fn hard_state(&self) -> Option<(u64, u64)> {
        self.inner.hard_state.map(|hard| (hard.term, hard.vote))
    }

    /// A snapshot (index, term, members, data) that replaces the whole state, or None.
    #[getter]
    fn snapshot<'py>(&self, py: Python<'py>) -> Option<State<'py>> {
        self.inner.snapshot.as_ref().map(|found| {
            (
                found.index,
                found.term,
                PyBytes::new(py, &found.members.encode()),
                PyBytes::new(py, &found.data),
            )
        })
    }

    /// Log entries (index, term, kind, data) to write to disk. They replace all entries from the first index on.
    #[getter]
    fn entries<'py>(&self, py: Python<'py>) -> Vec<Row<'py>> {
        let entries = self.inner.entries.iter();
        entries.map(|entry| row(py, entry)).collect()
    }

    /// Messages (receiver, bytes) to send once everything above is on disk.
    #[getter]
    fn messages<'py>(&self, py: Python<'py>) -> Vec<(u64, Bound<'py, PyBytes>)> {
        sendable(py, &self.inner.messages)
    }

    /// Committed entries (index, term, kind, data) to apply after that.
    #[getter]
    fn committed<'py>(&self, py: Python<'py>) -> Vec<Row<'py>> {
        let committed = self.inner.committed.iter();
        committed.map(|entry| row(py, entry)).collect()
    }

    /// Confirmed reads (context, index). Serve each once this index is applied.
    #[getter]
    fn reads(&self) -> Vec<(u64, u64)> {
        self.inner.reads.clone()
    }

    /// Contexts of reads that cannot be served. Ask again.
    #[getter]
    fn reads_lost(&self) -> Vec<u64> {
        self.inner.reads_lost.clone()
    }
}

#[pymethods]
impl Raft {
    /// Resume a node from its stored state.
    #[new]
    #[pyo3(signature = (*, id, election_ticks, heartbeat_ticks, seed, hard_state, snapshot, entries))]
    fn new(
        id: u64,
        election_ticks: u32,
        heartbeat_ticks: u32,
        seed: u64,
        hard_state: (u64, u64),
        snapshot: Option<(u64, u64, Vec<u8>, Vec<u8>)>,
        entries: Vec<(u64, u64, u8, Vec<u8>)>,
    ) -> PyResult<Self> {
        if id == 0 || heartbeat_ticks == 0 || election_ticks <= heartbeat_ticks {
            return Err(PyValueError::new_err(
                "id and heartbeat_ticks must be above 0, and election_ticks must be above heartbeat_ticks",
            ));
        }
        let base = match snapshot {
            None => Snapshot {
                index: 0,
                term: 0,
                members: Members::default(),
                data: Vec::new(),
            },
            Some((index, term, who, data)) => Snapshot {
                index,
                term,
                members: members(&who)?,
                data,
            },
        };
        let mut log = Vec::with_capacity(entries.len());
        for (next, (index, term, number, data)) in (base.index + 1..).zip(entries) {
            if index != next {
                return Err(PyValueError::new_err(format!(
                    "expected entry {next}, got entry {index}"
                )));
            }
            log.push(Entry {
                index,
                term,
                kind: kind(number)?,
                data,
            });
        }
        let settings = Settings {
            id,
            election_ticks,
            heartbeat_ticks,
            seed,
        };
        let hard = HardState {
            term: hard_state.0,
            vote: hard_state.1,
        };
        Ok(Self {
            inner: Core::new(settings, hard, base, log),
        })
    }

    /// Accept messages from these nodes even if the log does not list them as members.
    fn allow(&mut self, nodes: Vec<u64>) {
        self.inner.allow(nodes);
    }

    /// Advance the logical clock by one tick.
    fn tick(&mut self) {
        self.inner.tick();
    }

    /// Report that more time passed than ticks were counted, for example because the process was suspended.
    fn stalled(&mut self) {
        self.inner.stalled();
    }

    /// Report that the leader seems to be gone, so that requests for votes are answered.
    fn forget_leader(&mut self) {
        self.inner.forget_leader();
    }

    /// Start a pre-vote now, if no leader is known.
    fn pre_vote(&mut self) {
        self.inner.pre_vote();
    }

    /// Handle a message from an authenticated sender. Return the reason if it was refused, else None.
    fn step(&mut self, data: &[u8], sender: u64) -> Option<&'static str> {
        let message = match Message::decode(data) {
            Ok(message) if message.from == sender => message,
            Ok(_) => return Some("address"),
            Err(why) => return Some(why.reason()),
        };
        self.inner.step(message).err().map(Refused::reason)
    }

    /// Propose a command. Return its index, or None if this node is not the leader or accepts no proposals now.
    fn propose(&mut self, data: Vec<u8>) -> Option<u64> {
        self.inner.propose(data).ok()
    }

    /// Request a linearizable read. Return False if this node is not the leader or does not yet know what is committed.
    fn read_index(&mut self, context: u64) -> bool {
        self.inner.read_index(context).is_ok()
    }

    /// Transfer the leadership to another voter. Return False if this node is not the leader or `to` is not another
    /// voter.
    fn transfer(&mut self, to: u64) -> bool {
        self.inner.transfer(to).is_ok()
    }

    /// Change the members. Return the index of the change, or None if it is not possible now.
    fn change_members(&mut self, voters: Vec<u64>, learners: Vec<u64>) -> Option<u64> {
        self.inner.change_members(voters, learners).ok()
    }

    /// Report that all entries up to this one are on disk.
    fn persisted(&mut self, index: u64, term: u64) {
        self.inner.persisted(index, term);
    }

    /// Replace the log up to `index`, which must be applied, by a snapshot of the state.
    fn compact(&mut self, index: u64, data: Vec<u8>) {
        self.inner.compact(index, data);
    }

    /// Set the number of ticks without a leader after which an election starts. It is never less than `election_ticks`.
    fn set_patience(&mut self, ticks: u32) {
        self.inner.set_patience(ticks);
    }

    /// Return messages (receiver, bytes) that may be sent at once, even while the last `RaftReady` is being written.
    fn urgent<'py>(&mut self, py: Python<'py>) -> Vec<(u64, Bound<'py, PyBytes>)> {
        let messages = self.inner.urgent();
        sendable(py, &messages)
    }

    /// Return what the caller has to do now, or None.
    fn ready(&mut self) -> Option<RaftReady> {
        let inner = self.inner.ready();
        (!inner.is_empty()).then_some(RaftReady { inner })
    }

    #[getter]
    fn id(&self) -> u64 {
        self.inner.id()
    }

    #[getter]
    fn term(&self) -> u64 {
        self.inner.term()
    }

    /// The role: `follower`, `pre_candidate`, `candidate` or `leader`.
    #[getter]
    fn role(&self) -> &'static str {
        match self.inner.role() {
            Role::Follower => "follower",
            Role::PreCandidate => "pre_candidate",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        }
    }

    #[getter]
    fn leader(&self) -> Option<u64> {
        self.inner.leader()
    }

    #[getter]
    fn commit(&self) -> u64 {
        self.inner.commit()
    }

    #[getter]
    fn last_index(&self) -> u64 {
        self.inner.last_index()
    }

    #[getter]
    fn round(&self) -> u64 {
        self.inner.round()
    }

    #[getter]
    fn quorum_round(&self) -> u64 {
        self.inner.quorum_round()
    }

    /// The members: (voters, outgoing voters, learners).
    #[getter]
    fn members(&self) -> (Vec<u64>, Vec<u64>, Vec<u64>) {
        let members = self.inner.members();
        (
            members.voters.clone(),
            members.outgoing.clone(),
            members.learners.clone(),
        )
    }

    /// The members at the time of the snapshot, as bytes.
    #[getter]
    fn base_members<'py>(&self, py: Python<'py>) -> Bound<'py, PyBytes> {
        PyBytes::new(py, &self.inner.base_members().encode())
    }
}

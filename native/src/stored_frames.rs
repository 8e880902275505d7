//! Opens the frames of stored entries: one frame alone, or all that a reader has fetched in one call.

#![allow(
    clippy::needless_pass_by_value,
    reason = "extracted from Python objects"
)]

use std::borrow::Cow;
use std::collections::{HashMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use meshfold_core::batch;
use meshfold_core::event::{Event, Tag};
use meshfold_core::format_level::FormatLevel;
use meshfold_security::HEADER_BYTES;
use meshfold_security::stored::{self, Chains, Header, Rejection, Signer, Unlinked};
use pyo3::intern;
use pyo3::prelude::*;
use pyo3::pybacked::PyBackedBytes;
use pyo3::types::PyBytes;

use crate::batch_scan::Selection;
use crate::sealing::{SectionKey, VerifyingKey};

/// The most frames, bytes and signatures of one call, which then takes about 25 ms.
const FRAMES_MAX: usize = 2048;
const BYTES_MAX: usize = 1024 * 1024;
const SIGNATURES_MAX: usize = 512;
/// The most frames of one writer that become one batch, their approximate size limit, and that of each.
pub(crate) const JOINED_FRAMES_MAX: usize = 256;
const JOINED_BYTES: usize = 128 * 1024;
const SMALL_BYTES: usize = 16 * 1024;
/// That batch has the storage time of its last frame. So it spans a limited time, and ends before an event that is
/// further ahead of its own storage time than the engine lets a watermark advance.
const JOINED_NS: i64 = 3600 * 1_000_000_000;
pub(crate) const JOINED_AHEAD_NS: i64 = 60 * 1_000_000_000;

fn rejected(py: Python<'_>, Rejection(reason, what): Rejection) -> PyErr {
    let build = || {
        let errors = py.import("meshfold_core.errors")?;
        errors.call_method1("FrameRejected", (reason, what))
    };
    build().map_or_else(|error| error, PyErr::from_value)
}

fn header_of(py: Python<'_>, frame: &[u8]) -> PyResult<Header> {
    Header::of(frame).ok_or_else(|| rejected(py, Rejection("magic", "not a frame")))
}

/// Return the digest that links the next frame to this one, or empty bytes if this one is too large.
#[pyfunction]
pub(crate) fn link_to(frame: &[u8]) -> Vec<u8> {
    stored::link_to(frame).map_or_else(Vec::new, Vec::from)
}

/// The digest of the address to which frames are bound, and the tag and the key of their writer.
#[derive(FromPyObject)]
pub(crate) struct SignerFields([u8; 32], Tag, Py<VerifyingKey>);

impl From<SignerFields> for Signer {
    fn from(SignerFields(digest, tag, public): SignerFields) -> Self {
        let public = public.get().0.clone();
        Self {
            digest,
            tag,
            public,
        }
    }
}

/// Run all checks of a stored frame that need no secret key, and raise `FrameRejected` if one fails.
#[pyfunction]
pub(crate) fn verify_frame(
    py: Python<'_>,
    frame: &[u8],
    signer: SignerFields,
    accepts_plain: bool,
    has_digest: bool,
) -> PyResult<()> {
    let signer = Signer::from(signer);
    py.detach(|| signer.verify(frame, accepts_plain, has_digest))
        .map_err(|rejection| rejected(py, rejection))
}

/// The keys of all frames that have the same writer, route, run and key epochs as a given one.
#[pyclass(frozen, module = "meshfold_native")]
pub(crate) struct WriterKeys {
    inner: Arc<stored::WriterKeys>,
    opens_payloads: bool,
    inflate: Py<PyAny>,
}

impl WriterKeys {
    fn inflated<'a>(
        &self,
        py: Python<'_>,
        section: Cow<'a, [u8]>,
        is_compressed: bool,
    ) -> PyResult<Cow<'a, [u8]>> {
        if !is_compressed {
            return Ok(section);
        }
        let plain = self.inflate.call1(py, (section,))?;
        Ok(plain.cast_bound::<PyBytes>(py)?.as_bytes().to_vec().into())
    }

    fn payload(&self, py: Python<'_>, header: &Header, frame: &[u8]) -> PyResult<Option<Vec<u8>>> {
        if !self.opens_payloads {
            return Ok(None);
        }
        let section = self.inner.payload(header, frame);
        let section = section.map_err(|rejection| rejected(py, rejection))?;
        let plain = self.inflated(py, section.into(), header.compression().1)?;
        Ok(Some(plain.into_owned()))
    }
}

#[pymethods]
impl WriterKeys {
    /// `meta` and `payload` each have a key and the associated data after the header. `inflate` decompresses a section.
    #[new]
    fn new(
        like: &Bound<'_, PyBytes>,
        signer: SignerFields,
        meta: Option<(Py<SectionKey>, PyBackedBytes)>,
        payload: Option<(Py<SectionKey>, PyBackedBytes)>,
        opens_payloads: bool,
        inflate: Py<PyAny>,
    ) -> PyResult<Self> {
        let bound_key =
            |(key, bound): (Py<SectionKey>, PyBackedBytes)| (key.get().0.clone(), bound.to_vec());
        let inner = Arc::new(stored::WriterKeys {
            signer: signer.into(),
            like: header_of(like.py(), like.as_bytes())?,
            meta: meta.map(bound_key),
            payload: payload.map(bound_key),
        });
        Ok(Self {
            inner,
            opens_payloads,
            inflate,
        })
    }

    /// Return whether a frame claims to be encrypted with these keys.
    fn fits(&self, frame: &[u8]) -> bool {
        Header::of(frame).is_some_and(|header| self.inner.fits(&header))
    }

    /// Return the sections of a frame, without verifying its signature.
    fn decrypt(&self, py: Python<'_>, frame: &[u8]) -> PyResult<(Vec<u8>, Option<Vec<u8>>)> {
        let header = header_of(py, frame)?;
        let meta = self.inner.metadata(&header, frame);
        let meta = meta.map_err(|rejection| rejected(py, rejection))?;
        let meta = self.inflated(py, meta.into(), header.compression().0)?;
        Ok((meta.into_owned(), self.payload(py, &header, frame)?))
    }
}

/// A message of the stream.
struct Entry {
    object: Py<PyAny>,
    data: PyBackedBytes,
    time_ns: i64,
    events: u64,
}

/// Return where the frames of an entry are, each with its header. None if the entry is malformed.
fn frames_in(data: &[u8]) -> Option<Vec<(Range<usize>, Header)>> {
    let (mut frames, mut end) = (Vec::new(), 0);
    while end < data.len() || frames.is_empty() {
        let start = end + 4;
        end = start + usize::try_from(u32::from_be_bytes(*data[end..].first_chunk()?)).ok()?;
        frames.push((start..end, Header::of(data.get(start..end)?)?));
    }
    Some(frames)
}

struct Frame {
    entry: Arc<Entry>,
    range: Range<usize>,
    header: Header,
    writer: usize,
    meta: Vec<u8>,
}

/// What the frames of a writer have in common if they continue its last events.
#[derive(FromPyObject)]
struct Continuation {
    /// The start of the metadata section, and the number of its bytes before the batch.
    #[pyo3(attribute)]
    envelope: PyBackedBytes,
    #[pyo3(attribute)]
    envelope_bytes: usize,
    #[pyo3(attribute)]
    schema_id: PyBackedBytes,
}

/// The header, the metadata and the payload of a frame.
type Content = ([u8; HEADER_BYTES], Vec<u8>, Option<Vec<u8>>);
type Sections<'a> = (Cow<'a, [u8]>, Option<Vec<u8>>);

/// Consecutive frames of one writer, as if they were one.
#[derive(IntoPyObject)]
struct Run(
    Content,
    /// The entry of the last frame.
    Py<PyAny>,
    /// The entries that end within the run, each with its number of events.
    Vec<(Py<PyAny>, u64)>,
    /// Where the next frame begins in the entry that follows those.
    usize,
    /// If the run has sampled events: the last sequence number, the timestamp and the storage time of each frame.
    Vec<(u64, u64, i64)>,
);

/// The next frames of a reader, whose signatures are verified. Their payloads are decrypted when they are taken.
#[pyclass(module = "meshfold_native")]
pub(crate) struct OpenedFrames {
    frames: VecDeque<Frame>,
    writers: Vec<(Py<PyAny>, Py<WriterKeys>)>,
    selection: Option<Selection>,
    /// Why there are no more: `end`, `limit`, `writer`, `key`, `unusual` or `forged`.
    #[pyo3(get)]
    stop: &'static str,
    /// The writer that a forged frame names.
    #[pyo3(get)]
    suspect: Option<Py<PyAny>>,
    /// The number of chains, each of which takes one signature check.
    #[pyo3(get)]
    signatures: usize,
}

impl OpenedFrames {
    /// Add frames until one needs something, and return what that is.
    fn collect(
        &mut self,
        chains: &mut Chains,
        entries: &Bound<'_, PyAny>,
        mut start: usize,
        writer_of: &Bound<'_, PyAny>,
    ) -> PyResult<&'static str> {
        let py = entries.py();
        let mut known = HashMap::<(String, Tag), usize>::new();
        let mut bytes = 0;
        for object in entries.try_iter()? {
            let object = object?;
            let data: PyBackedBytes = object.getattr(intern!(py, "data"))?.extract()?;
            let subject = object.getattr(intern!(py, "subject"))?;
            let mut writer_at = |header: &Header| {
                let name = (subject.extract()?, header.sender());
                if let Some(at) = known.get(&name) {
                    return PyResult::Ok(Some((*at, self.writers[*at].1.get().inner.clone())));
                }
                let writer = writer_of.call1((&subject, name.1))?;
                if writer.is_none() {
                    return Ok(None);
                }
                let keys: Py<WriterKeys> = writer.getattr(intern!(py, "keys"))?.extract()?;
                let found = (self.writers.len(), keys.get().inner.clone());
                known.insert(name, found.0);
                self.writers.push((writer.unbind(), keys));
                Ok(Some(found))
            };
            // An entry can have thousands of frames, and this is called for each one of an unknown writer.
            if let Some(first) = data.get(start + 4..).and_then(Header::of)
                && writer_at(&first)?.is_none()
            {
                return Ok("writer");
            }
            let Some(frames) = frames_in(&data) else {
                return Ok("unusual");
            };
            let events = frames.iter().map(|(_, header)| header.counted_events());
            let entry = Arc::new(Entry {
                events: events.map(u64::from).sum(),
                time_ns: object.getattr(intern!(py, "time_ns"))?.extract()?,
                object: object.unbind(),
                data,
            });
            for (range, header) in frames.into_iter().filter(|(at, _)| at.start > start) {
                let is_full = bytes >= BYTES_MAX || self.frames.len() == FRAMES_MAX;
                if is_full || chains.signatures() == SIGNATURES_MAX {
                    return Ok("limit");
                }
                let Some((writer, keys)) = writer_at(&header)? else {
                    return Ok("writer");
                };
                match chains.add(writer, &keys, header, &entry.data[range.clone()]) {
                    Err(Unlinked::Key) => return Ok("key"),
                    Err(Unlinked::Unusual) => return Ok("unusual"),
                    Ok(()) => bytes += range.len(),
                }
                self.frames.push_back(Frame {
                    entry: entry.clone(),
                    range,
                    header,
                    writer,
                    meta: Vec::new(),
                });
            }
            start = 0;
        }
        Ok("end")
    }

    /// Return the sections of a frame, or None if they are invalid. With `continued`, it must continue that writer's
    /// events at this number, and its payload is left out unless one of them is selected.
    fn sections<'a>(
        &self,
        py: Python<'_>,
        frame: &'a Frame,
        continued: Option<(&Continuation, u64)>,
    ) -> Option<Sections<'a>> {
        let (keys, header) = (self.writers[frame.writer].1.get(), &frame.header);
        if continued.is_some_and(|(last, seq)| {
            header.first_seq() != seq || seq == 1 || *header.schema_id() != *last.schema_id
        }) {
            return None;
        }
        let meta = keys.inflated(py, Cow::Borrowed(&frame.meta), header.compression().0);
        let meta = meta.ok()?;
        if let Some((last, _)) = continued {
            let batch = meta.get(last.envelope_bytes..)?;
            if !meta.starts_with(&last.envelope) {
                return None;
            }
            if self
                .selection
                .as_ref()
                .is_some_and(|only| only.omits(batch))
            {
                return Some((meta, None));
            }
        }
        let payload = keys.payload(py, header, &frame.entry.data[frame.range.clone()]);
        Some((meta, payload.ok()?))
    }

    /// Return whether a frame may be in one batch with the first one.
    fn is_near(&self, py: Python<'_>, frame: &Frame, is_refilled: bool) -> PyResult<bool> {
        let first = &self.frames[0];
        if frame.writer != first.writer || frame.range.len() > SMALL_BYTES {
            return Ok(false);
        }
        Ok(Arc::ptr_eq(&frame.entry, &first.entry)
            || frame.entry.time_ns <= first.entry.time_ns.saturating_add(JOINED_NS)
                && was_refilled(py, frame)? == is_refilled)
    }

    /// Return the number of frames that form one batch, and their content. None unless there are several.
    fn joined(
        &self,
        py: Python<'_>,
        last: &Continuation,
        first_seq: u64,
        [route, producer, incarnation]: [Tag; 3],
    ) -> PyResult<Option<(usize, Content, bool)>> {
        let is_refilled = was_refilled(py, &self.frames[0])?;
        let mut events = Vec::<Arc<Event>>::new();
        let (mut envelope, mut level) = (Vec::new(), FormatLevel::FIRST);
        let (mut frames, mut bytes, mut count) = (0, 0, 0u16);
        for frame in self.frames.iter().take(JOINED_FRAMES_MAX) {
            if bytes > JOINED_BYTES || !self.is_near(py, frame, is_refilled)? {
                break;
            }
            let seq = first_seq + u64::from(count);
            let Some((section, payload)) = self.sections(py, frame, Some((last, seq))) else {
                break;
            };
            let (head, meta) = section.split_at(last.envelope_bytes);
            let own = batch::decode(meta, payload.as_deref(), route, producer, incarnation);
            let until_ns = frame.entry.time_ns.saturating_add(JOINED_AHEAD_NS);
            let fits = |own: &Vec<Event>| {
                own.len() == usize::from(frame.header.count())
                    && own[0].seq == seq
                    && own.iter().all(|event| event.time <= until_ns)
            };
            let total = count.checked_add(frame.header.count());
            let (Some(own), Some(total)) = (own.ok().filter(fits), total) else {
                break;
            };
            if frames == 0 {
                envelope = head.to_vec();
            }
            level = level.max(batch::level_of(meta));
            events.extend(own.into_iter().map(Arc::new));
            bytes += meta.len() + payload.map_or(0, |payload| payload.len());
            (frames, count) = (frames + 1, total);
        }
        if frames < 2 {
            return Ok(None);
        }
        let (meta, payload) = batch::encode(&events, level);
        envelope.extend(meta);
        let hlc = self.frames[frames - 1].header.hlc();
        let header = self.frames[0].header.extended(count, hlc);
        let is_sampled = events.iter().any(|event| event.sampled);
        let content = (header.0, envelope, Some(payload));
        Ok(Some((frames, content, is_sampled)))
    }
}

fn was_refilled(py: Python<'_>, frame: &Frame) -> PyResult<bool> {
    let entry = frame.entry.object.bind(py);
    entry.getattr(intern!(py, "is_refilled"))?.is_truthy()
}

#[pymethods]
impl OpenedFrames {
    /// Verify the frames of entries, from the offset `start` in the first one on. It ends before the first frame that
    /// needs anything else, and raises no rejection: opening that frame alone tells what is wrong with it.
    ///
    /// * `writer_of`: given a subject and the tag of a sender, returns an object with `keys`, or None
    /// * `selection`: the arguments of `filter_batch`
    #[new]
    #[pyo3(signature = (entries, start, writer_of, selection=None))]
    fn new(
        entries: &Bound<'_, PyAny>,
        start: usize,
        writer_of: &Bound<'_, PyAny>,
        selection: Option<Selection>,
    ) -> PyResult<Self> {
        let mut opened = Self {
            frames: VecDeque::new(),
            writers: Vec::new(),
            selection,
            stop: "end",
            suspect: None,
            signatures: 0,
        };
        let (py, mut chains) = (entries.py(), Chains::default());
        opened.stop = opened.collect(&mut chains, entries, start, writer_of)?;
        opened.signatures = chains.signatures();
        if opened.frames.is_empty() {
            return Ok(opened);
        }
        let metadata = py.detach(|| chains.verify());
        if let Some(forged) = opened.frames.get(metadata.len()) {
            opened.stop = "forged";
            opened.suspect = Some(opened.writers[forged.writer].0.clone_ref(py));
            opened.frames.truncate(metadata.len());
        }
        for (frame, meta) in opened.frames.iter_mut().zip(metadata) {
            frame.meta = meta;
        }
        Ok(opened)
    }

    /// Drop the frames before the one at an offset of an entry, and return its writer. Without it, drop all.
    fn seek(&mut self, entry: &Bound<'_, PyAny>, start: usize) -> Option<Py<PyAny>> {
        while let Some(frame) = self.frames.front() {
            if frame.entry.object.is(entry) && frame.range.start == start + 4 {
                return Some(self.writers[frame.writer].0.clone_ref(entry.py()));
            }
            self.frames.pop_front();
        }
        None
    }

    /// Return the header and the sections of the first frame. None if a section is invalid.
    fn first(&self, py: Python<'_>) -> Option<Content> {
        let frame = self.frames.front()?;
        let (meta, payload) = self.sections(py, frame, None)?;
        Some((frame.header.0, meta.into_owned(), payload))
    }

    /// Return the first frame if it continues the last events of its writer at `first_seq`.
    ///
    /// * `source`: the route, producer and incarnation of the events, to add the adjacent frames that continue them
    #[pyo3(signature = (last, first_seq, source))]
    fn run(
        &self,
        py: Python<'_>,
        last: Continuation,
        first_seq: u64,
        source: Option<(Tag, Tag, Tag)>,
    ) -> PyResult<Option<Run>> {
        let Some(first) = self.frames.front() else {
            return Ok(None);
        };
        let has_next = (self.frames.get(1)).is_some_and(|next| next.writer == first.writer);
        let mut found = None;
        if let Some(source) = source
            && has_next
            && self.writers[first.writer].1.get().opens_payloads
        {
            found = self.joined(py, &last, first_seq, source.into())?;
        }
        let Some((count, content, is_sampled)) = found.or_else(|| {
            let (meta, payload) = self.sections(py, first, Some((&last, first_seq)))?;
            Some((1, (first.header.0, meta.into_owned(), payload), false))
        }) else {
            return Ok(None);
        };
        let (mut ends, mut rest, mut times) = (Vec::new(), 0, Vec::new());
        for frame in self.frames.range(..count) {
            let (entry, header) = (&frame.entry, &frame.header);
            rest = frame.range.end % entry.data.len();
            if rest == 0 {
                ends.push((entry.object.clone_ref(py), entry.events));
            }
            if is_sampled {
                let last_seq = header.first_seq() + u64::from(header.count()) - 1;
                times.push((last_seq, header.hlc(), entry.time_ns));
            }
        }
        let entry = self.frames[count - 1].entry.object.clone_ref(py);
        Ok(Some(Run(content, entry, ends, rest, times)))
    }
}

//! Finds out how many uncompressed bytes a span has, and where they are. Blocks on the engine.
//!
//! A small span is read. A large one is divided into segments, and a sample from the start of each shows how many bytes
//! of records one byte on disk stands for there. That covers uneven compression, and removed records that are not
//! compacted yet. The segment that may hold most is halved next, so a region that compresses a hundredfold gets its
//! share of the samples although it takes little of the disk.

use rangedb_engine::{Engine, Family, Iter};
use rangedb_mvcc::key::{decode_key, split_version};
use rangedb_mvcc::slices::Slicer;
use rangedb_mvcc::{Result, bounds};
use rangedb_types::Span;

/// A sample covers many blocks, because a file's index gives positions only by block.
const SAMPLE_BYTES_MAX: u64 = 512 << 10;
/// A sample is at most this part of a slice, which matters only with scaled slices.
const SAMPLES_PER_SLICE: u64 = 4;
/// A survey halves so many segments for each part that is wanted, within the bounds below.
const HALVINGS_PER_PART: u64 = 4;
const HALVINGS_MIN: u64 = 48;
const HALVINGS_MAX: u64 = 256;
/// What is read is divided into segments of this part of a piece, but of at most `STEP_BYTES_MAX`.
const STEPS_PER_PIECE: u64 = 16;
const STEP_BYTES_MAX: u64 = 64 << 10;
/// Segments grow to this part of all that was read before them, which limits their number.
const STEPS_PER_READ: u64 = 4096;

/// How spans are surveyed.
#[derive(Clone, Copy)]
pub struct Surveyor<'a> {
    pub engine: &'a dyn Engine,
    pub slice_bytes: u64,
    pub piece_bytes: u64,
}

/// Adjacent segments, in key order. No bound lies between the versions of a key.
pub struct Survey<'a> {
    segments: Vec<Segment>,
    /// `None` if the whole span was read.
    slicer: Option<Slicer<'a>>,
}

struct Segment {
    span: Span,
    bytes: u64,
    /// `None` if the whole segment was read.
    estimate: Option<Estimate>,
}

#[derive(Clone, Copy)]
struct Estimate {
    /// The segment's size on disk.
    stored_bytes: u64,
    /// The bytes of records for each byte on disk.
    density: f64,
    /// False once the segment is known to have only one key.
    may_halve: bool,
}

/// The first records of a span that has more.
struct Sample {
    bytes: u64,
    stored_bytes: u64,
}

impl<'a> Surveyor<'a> {
    /// Reads adjacent spans; `None` if together they exceed `bytes_max`.
    pub fn read(&self, spans: &[Span], mut bytes_max: u64) -> Result<Option<Survey<'a>>> {
        let mut segments = Vec::new();
        for span in spans {
            let Ok(read) = self.read_span(span, bytes_max)? else { return Ok(None) };
            bytes_max = bytes_max.saturating_sub(read.iter().map(|it| it.bytes).sum());
            segments.extend(read);
        }
        Ok(Some(Survey { segments, slicer: None }))
    }

    /// Samples adjacent spans that are to be divided into so many `parts`. It may miss what is in write buffers.
    pub fn sample(&self, spans: &[Span], parts: u64) -> Result<Survey<'a>> {
        let (slicer, ratio) = (Slicer::new(self.engine), self.engine.compression_ratio());
        // An engine that does not compress estimates from samples of its own, which are too rare to judge one of these.
        let is_compressed = (ratio - 1.0).abs() > f64::EPSILON;
        let sample = |span: Span| self.sample_span(span, ratio, is_compressed);
        let mut segments = Vec::new();
        for span in spans {
            segments.extend(sample(span.clone())?);
        }
        let halvings = parts.saturating_mul(HALVINGS_PER_PART).clamp(HALVINGS_MIN, HALVINGS_MAX);
        for _ in (0..halvings).filter(|_| is_compressed) {
            let Some((at, estimate)) = heaviest(&segments, ratio) else { break };
            let span = segments[at].span.clone();
            let Some(key) = slicer.key_after(&span, slicer.bytes(&span) / 2)? else {
                // It has one key, but removed records may make up most of its estimate.
                let mut again = sample(span)?;
                for estimate in again.iter_mut().filter_map(|it| it.estimate.as_mut()) {
                    estimate.may_halve = false;
                }
                segments.splice(at..=at, again).for_each(drop);
                continue;
            };
            let left = Span { start: span.start, end: key.clone() };
            let left = self.estimated(left, estimate.density, 0);
            // The left half begins with the old sample, unless it is too small for that.
            let has_sample = left.bytes > 2 * self.sample_bytes();
            let mut halves = if has_sample { vec![left] } else { sample(left.span)? };
            halves.extend(sample(Span { start: key, end: span.end })?);
            segments.splice(at..=at, halves).for_each(drop);
        }
        let is_estimated = segments.iter().any(|it| it.estimate.is_some());
        Ok(Survey { segments, slicer: is_estimated.then_some(slicer) })
    }

    /// Estimates adjacent spans by the mean compression, without reading a record.
    pub fn estimate(&self, spans: &[Span]) -> Survey<'a> {
        let ratio = self.engine.compression_ratio();
        let segments = spans.iter().map(|span| self.estimated(span.clone(), ratio, 1)).collect();
        Survey { segments, slicer: Some(Slicer::new(self.engine)) }
    }

    /// True if the engine has met damage. A read that fails on it would move the leadership away.
    pub fn has_damage(&self) -> bool {
        !self.engine.damage().files.is_empty()
    }

    fn sample_bytes(&self) -> u64 {
        (self.slice_bytes / SAMPLES_PER_SLICE).min(SAMPLE_BYTES_MAX)
    }

    /// One estimated segment, or the segments of a span that is no larger than a sample.
    fn sample_span(&self, span: Span, ratio: f64, is_compressed: bool) -> Result<Vec<Segment>> {
        let sample = match self.read_span(&span, self.sample_bytes())? {
            Ok(segments) => return Ok(segments),
            Err(sample) => sample,
        };
        let is_telling = is_compressed && sample.stored_bytes > 0;
        let density =
            if is_telling { sample.bytes as f64 / sample.stored_bytes as f64 } else { ratio };
        Ok(vec![self.estimated(span, density, sample.bytes)])
    }

    fn estimated(&self, span: Span, density: f64, bytes_min: u64) -> Segment {
        let bounds = bounds(&span);
        let stored_bytes = self.engine.approximate_size(&bounds.lower, &bounds.upper);
        let bytes = ((stored_bytes as f64 * density) as u64).max(bytes_min);
        Segment { span, bytes, estimate: Some(Estimate { stored_bytes, density, may_halve: true }) }
    }

    /// Reads the versions and values of a span in key order, and stops once they exceed `bytes_max`.
    fn read_span(&self, span: &Span, bytes_max: u64) -> Result<Result<Vec<Segment>, Sample>> {
        let (snapshot, bounds) = (self.engine.snapshot(), bounds(span));
        let mut iters: Vec<(Family, Box<dyn Iter + '_>)> = Vec::new();
        for family in [Family::Write, Family::Data] {
            let mut iter = snapshot.iterator(family, &bounds.lower, &bounds.upper)?;
            if iter.seek_to_first()? {
                iters.push((family, iter));
            }
        }
        let first = iters.iter().map(|(_, iter)| iter.key()).min().unwrap_or_default().to_vec();
        let step = (self.piece_bytes / STEPS_PER_PIECE).min(STEP_BYTES_MAX);
        let mut open = Segment { span: span.clone(), bytes: 0, estimate: None };
        // The key with which the open segment ends, once that is full.
        let mut last_key: Option<Vec<u8>> = None;
        let (mut segments, mut bytes) = (Vec::new(), 0);
        while let Some(at) = (0..iters.len()).min_by_key(|at| iters[*at].1.key()) {
            let (family, iter) = &mut iters[at];
            if bytes > bytes_max {
                let stored_bytes = self.engine.approximate_size(&first, iter.key());
                return Ok(Err(Sample { bytes, stored_bytes }));
            }
            let (key, _) = split_version(*family, iter.key())?;
            if last_key.take_if(|last| last.as_slice() != key).is_some() {
                let end = decode_key(*family, key)?;
                let start = std::mem::replace(&mut open.span.start, end.clone());
                let bytes = std::mem::take(&mut open.bytes);
                segments.push(Segment { span: Span { start, end }, bytes, estimate: None });
            }
            let record_bytes = (iter.key().len() + iter.value().len()) as u64;
            (bytes, open.bytes) = (bytes + record_bytes, open.bytes + record_bytes);
            if last_key.is_none() && open.bytes >= step.max(bytes / STEPS_PER_READ) {
                last_key = Some(key.to_vec());
            }
            if !iter.next()? {
                iters.remove(at);
            }
        }
        segments.push(open);
        Ok(Ok(segments))
    }
}

/// The estimated segment that may hold most: its end may be as dense as the next segment, or as the mean of all files.
fn heaviest(segments: &[Segment], mean_density: f64) -> Option<(usize, Estimate)> {
    let weight = |(at, estimate): &(usize, Estimate)| {
        let next = segments.get(at + 1).and_then(|it| it.estimate).map_or(0.0, |it| it.density);
        (estimate.stored_bytes as f64 * estimate.density.max(next).max(mean_density)) as u64
    };
    let estimates = segments.iter().enumerate().filter_map(|(at, it)| Some((at, it.estimate?)));
    estimates.filter(|(_, it)| it.may_halve).max_by_key(weight)
}

impl Survey<'_> {
    pub fn is_exact(&self) -> bool {
        self.slicer.is_none()
    }

    pub fn bytes(&self) -> u64 {
        self.segments.iter().map(|it| it.bytes).sum()
    }

    /// The bounds between the segments, each with the bytes before it.
    pub fn bounds(&self) -> impl Iterator<Item = (&[u8], u64)> {
        let mut before = 0;
        self.segments.iter().zip(self.segments.iter().skip(1)).map(move |(left, right)| {
            before += left.bytes;
            (right.span.start.as_slice(), before)
        })
    }

    /// The bytes before a key of the span. A segment that was read counts wholly or not at all.
    pub fn bytes_before(&self, key: &[u8]) -> u64 {
        let after = self.segments.partition_point(|it| it.span.start.as_slice() <= key);
        let Some((segment, earlier)) = self.segments[..after].split_last() else { return 0 };
        let slicer = self.slicer.as_ref().filter(|_| segment.estimate.is_some());
        let inside = slicer.filter(|_| key > segment.span.start.as_slice()).map_or(0, |slicer| {
            let part = slicer.bytes(&Span { start: segment.span.start.clone(), end: key.to_vec() });
            share(segment.bytes, part, slicer.bytes(&segment.span))
        });
        earlier.iter().map(|it| it.bytes).sum::<u64>() + inside
    }

    /// A key with about `target_bytes` before it. `None` if there is no better one than the [bounds](Self::bounds).
    pub fn key_inside(&self, mut target_bytes: u64) -> Result<Option<Vec<u8>>> {
        let Some(slicer) = &self.slicer else { return Ok(None) };
        for Segment { span, bytes, estimate } in &self.segments {
            match target_bytes.checked_sub(*bytes) {
                Some(rest) => target_bytes = rest,
                None if estimate.is_none() => break,
                None => {
                    return slicer.key_after(span, share(slicer.bytes(span), target_bytes, *bytes));
                }
            }
        }
        Ok(None)
    }
}

/// What falls to `part` of `whole`, if `bytes` are divided in proportion.
pub fn share(bytes: u64, part: u64, whole: u64) -> u64 {
    let share = u128::from(bytes) * u128::from(part.min(whole)) / u128::from(whole.max(1));
    u64::try_from(share).unwrap_or(bytes)
}

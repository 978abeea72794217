//! The content of a segment, and its two formats.
//!
//! An **open** segment is a series of records: the length of the text (32 bits), the time (64 bits), a tag
//! (8 bits), and the text. Numbers are little-endian. The first record has the [`Source`] in JSON.
//!
//! A **packed** segment has three frames of Zstandard (RFC 8878): a skippable one with the [`Source`], a skippable
//! one with the compressed times, and the text. Apart from the text, the times compress much better.

use std::io;

use serde::{Deserialize, Serialize};
use zstd::bulk::{Compressor, Decompressor};
use zstd::zstd_safe::{self, CParameter};

use crate::names::Millis;

/// The maximum size of a segment in either format, and of its text. Larger ones count as damaged.
pub(crate) const LEN_MAX: usize = 32 << 20;
const RECORD_HEAD_LEN: usize = 13;
const SKIPPABLE_MAGIC: [u8; 4] = 0x184d_2a50_u32.to_le_bytes();
const LEVEL: i32 = 3;

/// The task that has written a segment. Empty for other writers.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Source {
    /// The ID of the task.
    pub task: String,
    pub replica: Option<u64>,
    /// The time at which the cluster has created the task.
    pub created: Millis,
    /// The attributes of the log driver, as `KEY=VALUE,…`. They may contain variables.
    pub details: String,
}

/// The content of a record.
#[derive(Clone, Copy)]
pub(crate) enum Tag {
    Stdout = 1,
    Stderr = 2,
    Source = 3,
}

pub(crate) fn encode_record(out: &mut Vec<u8>, tag: Tag, time: Millis, text: &[u8]) {
    out.extend(u32::try_from(text.len()).expect("a record is shorter than a segment").to_le_bytes());
    out.extend(time.0.to_le_bytes());
    out.push(tag as u8);
    out.extend(text);
}

/// Consecutive lines with the same time and stream.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Run {
    pub(crate) time: Millis,
    pub(crate) is_stderr: bool,
    lines: usize,
}

/// A segment in memory, or the end of one.
#[derive(Debug, Default)]
pub(crate) struct Segment {
    pub(crate) source: Source,
    runs: Vec<Run>,
    /// Each line ends with a line break.
    pub(crate) text: Vec<u8>,
}

pub(crate) fn damaged() -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, "the file is damaged")
}

impl Segment {
    pub(crate) fn line_count(&self) -> usize {
        self.runs.iter().fold(0, |sum, run| sum.saturating_add(run.lines))
    }

    pub(crate) fn last_time(&self) -> Option<Millis> {
        self.runs.last().map(|run| run.time)
    }

    /// Returns the lines, without their line breaks.
    pub(crate) fn lines(&self) -> impl Iterator<Item = (Run, &[u8])> {
        let mut start = 0;
        let lines = memchr::memchr_iter(b'\n', &self.text)
            .map(move |end| &self.text[std::mem::replace(&mut start, end + 1)..end]);
        self.run_of_each_line().zip(lines)
    }

    pub(crate) fn run_of_each_line(&self) -> impl Iterator<Item = Run> {
        self.runs.iter().flat_map(|run| std::iter::repeat_n(*run, run.lines))
    }

    /// Replaces the lines with those of some records, and returns the number of bytes that it has used.
    ///
    /// Stops at a record that is incomplete: its writer is busy, or has lost its power.
    pub(crate) fn read_records(&mut self, bytes: &[u8]) -> usize {
        self.runs.clear();
        self.text.clear();
        let mut rest = bytes;
        while let Some((head, body)) = rest.split_first_chunk::<RECORD_HEAD_LEN>() {
            let len = u32::from_le_bytes(*head.first_chunk().expect("the head is longer")) as usize;
            let time = Millis(u64::from_le_bytes(*head[4..].first_chunk().expect("the head is longer")));
            let Some((text, after)) = body.split_at_checked(len) else { break };
            match head[RECORD_HEAD_LEN - 1] {
                tag if tag == Tag::Source as u8 => self.source = serde_json::from_slice(text).unwrap_or_default(),
                _ if !text.ends_with(b"\n") || Some(time) < self.last_time() => break,
                tag if tag == Tag::Stdout as u8 => self.push(time, false, text),
                tag if tag == Tag::Stderr as u8 => self.push(time, true, text),
                _ => break,
            }
            rest = after;
        }
        bytes.len() - rest.len()
    }

    fn push(&mut self, time: Millis, is_stderr: bool, text: &[u8]) {
        let lines = memchr::memchr_iter(b'\n', text).count();
        match self.runs.last_mut() {
            Some(run) if run.time == time && run.is_stderr == is_stderr => run.lines += lines,
            _ => self.runs.push(Run { time, is_stderr, lines }),
        }
        self.text.extend(text);
    }

    /// Returns the content of a packed file.
    pub(crate) fn pack(&self) -> io::Result<Vec<u8>> {
        // All steps in time come first, and then the streams and lengths, which are mostly equal.
        let mut numbers = Vec::new();
        push_varint(&mut numbers, self.runs.len() as u64);
        let mut before = 0;
        for run in &self.runs {
            push_varint(&mut numbers, run.time.0 - std::mem::replace(&mut before, run.time.0));
        }
        for run in &self.runs {
            push_varint(&mut numbers, (run.lines as u64) << 1 | u64::from(run.is_stderr));
        }

        let mut compressor = Compressor::new(LEVEL)?;
        compressor.set_parameter(CParameter::ChecksumFlag(true))?;
        let mut file = Vec::new();
        for frame in [serde_json::to_vec(&self.source)?, compressor.compress(&numbers)?] {
            file.extend(SKIPPABLE_MAGIC);
            file.extend(u32::try_from(frame.len()).map_err(io::Error::other)?.to_le_bytes());
            file.extend(frame);
        }
        file.extend(compressor.compress(&self.text)?);
        Ok(file)
    }

    /// Replaces the content with that of a packed file. Leaves out the lines unless the source `is_wanted`.
    pub(crate) fn unpack(
        &mut self,
        file: &[u8],
        decompressor: &mut Decompressor<'_>,
        is_wanted: impl Fn(&Source) -> bool,
    ) -> io::Result<()> {
        self.runs.clear();
        self.text.clear();
        let (source, rest) = split_skippable(file).ok_or_else(damaged)?;
        self.source = serde_json::from_slice(source)?;
        if !is_wanted(&self.source) {
            return Ok(());
        }
        let (numbers, text) = split_skippable(rest).ok_or_else(damaged)?;
        decompress(decompressor, numbers, &mut self.text)?;
        read_runs(&self.text, &mut self.runs).ok_or_else(damaged)?;
        decompress(decompressor, text, &mut self.text)
    }
}

fn split_skippable(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (len, rest) = bytes.strip_prefix(&SKIPPABLE_MAGIC)?.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*len) as usize)
}

fn decompress(decompressor: &mut Decompressor<'_>, frame: &[u8], out: &mut Vec<u8>) -> io::Result<()> {
    let len = zstd_safe::get_frame_content_size(frame).ok().flatten().and_then(|len| usize::try_from(len).ok());
    out.clear();
    out.reserve(len.filter(|len| *len <= LEN_MAX).ok_or_else(damaged)?);
    decompressor.decompress_to_buffer(frame, out).map(drop)
}

fn read_runs(mut numbers: &[u8], runs: &mut Vec<Run>) -> Option<()> {
    let mut time = Millis(0);
    for _ in 0..take_varint(&mut numbers)? {
        time = Millis(time.0.checked_add(take_varint(&mut numbers)?)?);
        runs.push(Run { time, is_stderr: false, lines: 0 });
    }
    for run in runs {
        let number = take_varint(&mut numbers)?;
        run.is_stderr = number & 1 == 1;
        run.lines = usize::try_from(number >> 1).ok()?;
    }
    Some(())
}

/// Appends a number in LEB128.
fn push_varint(out: &mut Vec<u8>, mut number: u64) {
    while number >= 0x80 {
        out.push(number as u8 | 0x80);
        number >>= 7;
    }
    out.push(number as u8);
}

fn take_varint(bytes: &mut &[u8]) -> Option<u64> {
    let mut number = 0;
    for shift in (0..64).step_by(7) {
        let byte = *bytes.split_off_first()?;
        number |= u64::from(byte & 0x7f) << shift;
        if byte < 0x80 {
            return Some(number);
        }
    }
    None
}

//! A replacement for the crate `base2histogram` that only counts values.
//!
//! openraft records batch sizes in histograms, whose lookup tables use 25 MB of memory in each
//! manager. Skep does not use these statistics. This crate provides the part of the API that
//! openraft needs, and replaces the original through `[patch.crates-io]` in the workspace's
//! `Cargo.toml`.
//!
//! A fork of openraft would be more to maintain. Remove this crate when openraft makes its statistics optional, or when
//! the original creates its tables on demand.

use std::marker::PhantomData;

/// Counts values without storing their distribution.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Histogram<T = ()> {
    samples: u64,
    slots: PhantomData<T>,
}

impl<T> Histogram<T> {
    #[must_use]
    pub const fn new() -> Self {
        Self { samples: 0, slots: PhantomData }
    }

    pub const fn record(&mut self, _value: u64) {
        self.samples += 1;
    }

    pub const fn record_n(&mut self, _value: u64, count: u64) {
        self.samples += count;
    }

    /// Returns the number of values. All percentiles are 0.
    #[must_use]
    pub fn percentile_stats(&self) -> PercentileStats {
        PercentileStats { samples: self.samples, ..PercentileStats::default() }
    }
}

impl<T> Default for Histogram<T> {
    fn default() -> Self {
        Self::new()
    }
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PercentileStats {
    pub samples: u64,
    pub p0_1: u64,
    pub p1: u64,
    pub p5: u64,
    pub p10: u64,
    pub p50: u64,
    pub p90: u64,
    pub p99: u64,
    pub p99_9: u64,
}

/// A chart without content.
#[derive(Clone, Debug, Default)]
pub struct AsciiChart;

impl AsciiChart {
    #[must_use]
    pub const fn new() -> Self {
        Self
    }

    #[must_use]
    pub fn add(self, _name: &str, _histogram: Histogram) -> Self {
        self
    }

    #[must_use]
    pub const fn compact(&self) -> &'static str {
        ""
    }

    #[must_use]
    pub const fn detailed(&self) -> &'static str {
        ""
    }
}

impl std::fmt::Display for PercentileStats {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} values", self.samples)
    }
}

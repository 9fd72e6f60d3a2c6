//! Samples of a load over time, and the figures that follow from them.

/// The state at one moment. Counters begin with the load.
#[derive(Debug, Clone, Copy, Default)]
pub struct Sample {
    pub seconds: f64,
    /// Synced writes, or transactions.
    pub operations: u64,
    /// On the device that wrote most.
    pub written_bytes: u64,
    /// On the fullest device.
    pub used_bytes: u64,
}

/// Consecutive samples.
#[derive(Debug, Clone, Copy)]
pub struct Timeline<'a>(pub &'a [Sample]);

impl Timeline<'_> {
    fn growth(self, of: impl Fn(&Sample) -> f64) -> f64 {
        self.0.last().map_or(0.0, &of) - self.0.first().map_or(0.0, &of)
    }

    pub fn seconds(self) -> f64 {
        self.growth(|sample| sample.seconds)
    }

    pub fn operations(self) -> f64 {
        self.growth(|sample| sample.operations as f64)
    }

    pub fn rate(self) -> f64 {
        self.operations() / self.seconds()
    }

    /// Bytes that the device wrote for each operation.
    pub fn wear(self) -> f64 {
        self.growth(|sample| sample.written_bytes as f64) / self.operations()
    }

    pub fn used_bytes_max(self) -> u64 {
        self.0.iter().map(|sample| sample.used_bytes).max().unwrap_or(0)
    }

    /// The lowest rate of any 60 seconds. Not a number if the load was shorter.
    pub fn worst_minute(self) -> f64 {
        let minutes = self.0.iter().enumerate().filter_map(|(first, start)| {
            let last = self
                .0
                .partition_point(|sample| sample.seconds < start.seconds + 60.0);
            self.0.get(first..=last)
        });
        minutes.map(|minute| Self(minute).rate()).fold(f64::NAN, f64::min)
    }

    /// `number` is 1, 2 or 3.
    pub fn third(self, number: usize) -> Self {
        let end = |number| self.0.len().saturating_sub(1) * number / 3;
        Self(self.0.get(end(number - 1)..=end(number)).unwrap_or_default())
    }

    /// Whether the last two thirds of a load on `pages` pages are alike.
    pub fn is_steady(self, pages: u64) -> bool {
        let alike = |of: fn(Self) -> f64| (of(self.third(3)) / of(self.third(2)) - 1.0).abs() <= 0.1;
        // After fewer writes, garbage that grows without limit could stay within the tolerance.
        self.operations() >= 2.0 * pages as f64
            && self.seconds() >= 180.0
            && alike(Self::rate)
            && alike(Self::wear)
            && alike(|third| third.used_bytes_max() as f64)
    }
}

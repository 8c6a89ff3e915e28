//! Limits the bytes that are on their way to a node, so that support waits behind few of them. Pure.
//!
//! HTTP/2, the kernel, proxies and routers together buffer megabytes, which take seconds on a narrow link. Only the
//! receiver knows what has left them all, so some frames ask it for a *receipt*. The window is what the receipts have
//! confirmed within the *horizon*, plus a minimum. A frame therefore arrives within about that time, and while the link
//! has capacity to spare, the window nearly doubles in each round trip.
//!
//! The window of an idle stream returns to the minimum, because the link may have become narrow meanwhile.

use rangedb_types::bandwidth::SMALL_MESSAGE_BYTES_MAX;
use rangedb_types::distance::ROUND_TRIP_MAX;
use rangedb_types::planted;
use std::collections::VecDeque;
use std::time::Duration;
use tokio::time::Instant;

/// So that the link has further frames to carry while a receipt returns.
const FRAMES_PER_WINDOW: usize = 8;
/// No message up to this size is cut.
pub(super) const PIECE_BYTES_MIN: usize = 16 << 10;
/// On a wide link, the usual appends of about 1 MiB are not cut, which saves two copies.
const PIECE_BYTES_MAX: usize = 2 << 20;
/// While no receipt is awaited, a piece may be as large as a small message, if the link has lately carried that much
/// in this time. A link that is far from full has a small window, and each entry of a group commit would otherwise cost
/// two frames and a receipt.
const PIECE_TIME_MAX: Duration = Duration::from_millis(100);
/// The horizon is two round trips, in which TCP repairs a loss, and this time for busy processors.
const HORIZON_MIN: Duration = Duration::from_millis(100);
/// After this time the round trip is measured again, because it may have grown.
const ROUND_TRIP_LIFETIME: Duration = Duration::from_secs(10);

/// What the next frame may contain.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct FrameLimits {
    /// A larger message is cut into pieces of this size.
    pub piece_bytes: usize,
    /// A larger message waits.
    pub message_bytes_max: usize,
}

/// Amounts of bytes with their times, oldest first.
#[derive(Default)]
struct TimedBytes {
    amounts: VecDeque<(Instant, usize)>,
    sum: usize,
}

impl TimedBytes {
    fn push(&mut self, at: Instant, bytes: usize) {
        self.amounts.push_back((at, bytes));
        self.sum += bytes;
    }

    fn pop(&mut self) -> Option<(Instant, usize)> {
        self.amounts.pop_front().inspect(|(_, bytes)| self.sum -= bytes)
    }
}

/// The window of one stream.
#[derive(Default)]
pub(super) struct SendWindow {
    /// The newest receipt that has arrived. Those of `awaited` have the following numbers.
    receipt: u64,
    awaited: TimedBytes,
    confirmed: TimedBytes,
    /// Sent since the last request for a receipt.
    uncounted_bytes: usize,
    /// The shortest wait for a receipt since `measured_since`. Without that time, the next receipt replaces it.
    round_trip: Duration,
    measured_since: Option<Instant>,
    /// Large messages wait until the link is empty, so that the round trip can be measured without a queue.
    draining_since: Option<Instant>,
}

impl SendWindow {
    /// `random` keeps the receipts of an earlier stream from counting for this one.
    pub fn new(random: u64) -> Self {
        Self { receipt: random >> 1, ..Self::default() }
    }

    const fn bytes(&self) -> usize {
        SMALL_MESSAGE_BYTES_MAX + self.confirmed.sum
    }

    fn piece_bytes(&self) -> usize {
        // The time to transmit a large piece would count as round trip, and make the next pieces larger still.
        if self.measured_since.is_none() && self.awaited.sum == 0 {
            return PIECE_BYTES_MIN;
        }
        let carried = self.confirmed.sum as f64 * PIECE_TIME_MAX.div_duration_f64(self.horizon());
        let wanted = if self.awaited.sum == 0 { carried as usize } else { 0 };
        let least = wanted.clamp(PIECE_BYTES_MIN, SMALL_MESSAGE_BYTES_MAX);
        (self.bytes() / FRAMES_PER_WINDOW).clamp(least, PIECE_BYTES_MAX)
    }

    fn horizon(&self) -> Duration {
        HORIZON_MIN + 2 * self.round_trip
    }

    /// Small messages may fill a second window, so that they do not wait for the receipts of large ones.
    pub fn frame_limits(&mut self, now: Instant) -> FrameLimits {
        let horizon = self.horizon();
        while self.confirmed.amounts.front().is_some_and(|(at, _)| now - *at > horizon) {
            self.confirmed.pop();
        }
        let is_outdated = self.measured_since.is_some_and(|it| now - it > ROUND_TRIP_LIFETIME);
        if is_outdated && self.awaited.sum >= self.bytes() {
            self.draining_since.get_or_insert(now);
        }
        // Small messages may keep the link from draining, so the wait has a limit.
        let has_drained = self.awaited.sum == 0
            || self.draining_since.is_some_and(|it| now - it > horizon + ROUND_TRIP_MAX);
        if is_outdated && has_drained {
            (self.measured_since, self.draining_since) = (None, None);
        }
        let message_bytes_max = match self.awaited.sum / self.bytes() {
            _ if planted!("frames-ignore-window") => usize::MAX,
            0 if self.draining_since.is_none() => usize::MAX,
            0 | 1 => PIECE_BYTES_MIN,
            _ => 0,
        };
        FrameLimits { piece_bytes: self.piece_bytes(), message_bytes_max }
    }

    /// Counts a frame, and returns the receipt that it asks for, or 0. While the window is full every frame asks, so
    /// the next support round makes up for a receipt that was lost.
    pub fn record_frame(&mut self, bytes: usize, now: Instant) -> u64 {
        let step = self.piece_bytes();
        self.uncounted_bytes = self.uncounted_bytes.min(step) + bytes;
        if self.uncounted_bytes >= step {
            self.awaited.push(now, std::mem::take(&mut self.uncounted_bytes));
        } else if self.awaited.sum < self.bytes() && self.draining_since.is_none() {
            return 0;
        }
        self.receipt + self.awaited.amounts.len() as u64
    }

    /// A receipt confirms the earlier ones too. One that is not awaited is ignored.
    pub fn record_receipt(&mut self, receipt: u64, now: Instant) {
        if receipt > self.receipt + self.awaited.amounts.len() as u64 {
            return;
        }
        while self.receipt < receipt
            && let Some((sent, bytes)) = self.awaited.pop()
        {
            self.receipt += 1;
            self.confirmed.push(now, bytes);
            let shortest = self.measured_since.map_or(ROUND_TRIP_MAX, |_| self.round_trip);
            self.round_trip = shortest.min(now - sent);
            self.measured_since.get_or_insert(now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Sends for a minute as fast as the window allows. Returns the percentage of the link that is used, and the
    /// longest time for which a frame is queued.
    fn saturate(
        window: &mut SendWindow,
        start: Instant,
        mbit: u64,
        millis: u64,
    ) -> (u64, Duration) {
        let (mut now, mut busy_until, mut receipts) = (start, start, VecDeque::new());
        let (mut busy, mut longest) = (Duration::ZERO, Duration::ZERO);
        loop {
            let FrameLimits { piece_bytes, message_bytes_max } = window.frame_limits(now);
            if message_bytes_max == usize::MAX && now - start < Duration::from_secs(60) {
                let time = Duration::from_nanos(piece_bytes as u64 * 8000 / mbit);
                (busy, busy_until) = (busy + time, busy_until.max(now) + time);
                longest = longest.max(busy_until - now);
                let returns = busy_until + Duration::from_millis(millis);
                receipts.push_back((returns, window.record_frame(piece_bytes, now)));
            } else if let Some((at, receipt)) = receipts.pop_front() {
                now = at;
                window.record_receipt(receipt, now);
            } else {
                return (busy.as_secs() * 100 / 60, longest);
            }
        }
    }

    #[test]
    fn a_link_that_keeps_changing_is_used_and_its_queue_stays_short() {
        let (mut window, mut start) = (SendWindow::new(7), Instant::now());
        for (mbit, millis) in [(10_000, 0), (3, 40), (10, 40), (1000, 150), (2, 1)] {
            let (percent, queue) = saturate(&mut window, start, mbit, millis);
            let is_short = queue < Duration::from_millis(600 + 2 * millis);
            assert!(percent >= 85 && is_short, "{mbit} Mbit/s: {percent} %, {queue:?}");
            start += Duration::from_secs(100);
        }
    }

    #[test]
    fn frequent_small_entries_are_not_cut_and_share_receipts() {
        const ENTRY_BYTES: usize = 30 << 10;
        let (mut window, mut now) = (SendWindow::new(7), Instant::now());
        let (mut cut, mut receipts) = (0, 0);
        for _ in 0..300 {
            cut += usize::from(window.frame_limits(now).piece_bytes < ENTRY_BYTES);
            let receipt = window.record_frame(ENTRY_BYTES, now);
            receipts += usize::from(receipt != 0);
            window.record_receipt(receipt, now + Duration::from_millis(1));
            now += Duration::from_millis(30);
        }
        assert!(cut < 10 && receipts < 160, "{cut} are cut, {receipts} receipts");
        let after_pause = window.frame_limits(now + Duration::from_secs(1));
        assert_eq!(after_pause.piece_bytes, PIECE_BYTES_MIN);
    }

    #[test]
    fn a_full_window_opens_only_for_its_own_receipt_and_asks_for_it_again() {
        let (mut window, now) = (SendWindow::new(1000), Instant::now());
        assert_eq!(window.record_frame(100, now), 0);
        let receipt = window.record_frame(SMALL_MESSAGE_BYTES_MAX, now);
        for foreign in [0, receipt - 1, receipt + 1] {
            window.record_receipt(foreign, now);
            assert_eq!(window.frame_limits(now).message_bytes_max, PIECE_BYTES_MIN);
        }
        assert_eq!(window.record_frame(100, now), receipt);
        window.record_receipt(receipt, now);
        assert_eq!(window.frame_limits(now).message_bytes_max, usize::MAX);
    }
}

/*
 * The lengths of a promise and of the support that is counted for it, in ticks. Support always counts by the slowest
 * clock and a promise by the fastest one. A promise lasts for TICKS, and MARGIN_PARTS comes from options.rs.
 */
bit BUG_NO_MARGIN;

/* One tick on the slowest and on the fastest clock: their rates differ by a fifth. */
#define PROMISE_MS 1200
#define FAST_MS (PROMISE_MS / TICKS)
#define SLOW_MS (FAST_MS * 4 / 5)
#define LENGTH_MS (BUG_NO_MARGIN -> PROMISE_MS : PROMISE_MS - PROMISE_MS / MARGIN_PARTS)
#define PROMISE TICKS
#define LEASE ((LENGTH_MS + SLOW_MS - 1) / SLOW_MS)

/* All times are ticks that are left, or UNLIMITED. */
#define UNLIMITED 255
#define count_down(left) left = (left > 0 && left != UNLIMITED -> left - 1 : left)

/*
 * The lease of a range's leader (lease.rs, lease_promise.rs and core/elections.rs in storage-node/replica/src), for
 * spin. tests/models/run.sh checks it.
 *
 * Property: when a leader is elected, of the range or of the right part of its split, no other replica has a lease for
 * its keys.
 *
 * Every step may be delayed for any time, which covers paused processes and lost or late messages. A lease always
 * counts by the slowest clock and a promise by the fastest one. Replicas restart, leaders transfer their leadership,
 * and the range is split once.
 *
 * Each BUG_ plants a mistake that the check must find. TERMS bounds a run, and a lease lasts for TICKS. MARGIN_PARTS
 * comes from options.rs.
 */
#include "planted.pml"

bit BUG_NO_MARGIN, BUG_LEASE_FROM_THE_ANSWER, BUG_NO_SILENCE_AFTER_A_RESTART, BUG_RENEWS_AFTER_A_TRANSFER;
bit BUG_RENEWS_DURING_A_SPLIT, BUG_RIGHT_PART_CAMPAIGNS_AT_ONCE;

/* One tick on the slowest and on the fastest clock: their rates differ by a fifth. */
#define PROMISE_MS 1200
#define FAST_MS (PROMISE_MS / TICKS)
#define SLOW_MS (FAST_MS * 4 / 5)
#define LENGTH_MS (BUG_NO_MARGIN -> PROMISE_MS : PROMISE_MS - PROMISE_MS / MARGIN_PARTS)
#define PROMISE TICKS
#define LEASE ((LENGTH_MS + SLOW_MS - 1) / SLOW_MS)

#define NONE 0
#define SENT 1
#define ANSWERED 2

#define PROPOSED 1
#define COMMITTED 2

/* All times are ticks that are left. `round_left` is the lease that the round in progress would give. */
byte term[3], promise_left[3], lease_left[3], round[3], round_left[3];
bit leads[3], suspended[3];
/* The leader of the replica's term has asked it to campaign at once; the request may arrive at any time. */
bit timeout_now[3];

/* The entry of the split, the term of its commit, and for how long each right replica does not campaign. */
byte split, split_term, right_wait_left[3];
bit is_pending[3], has_applied[3];

hidden byte elected_term, i;

#define count_down(left) left = (left > 0 -> left - 1 : 0)
#define newest_term(r, p) (term[r] > term[p] -> term[r] : term[p])
#define covers_right_part(r) (lease_left[r] > 0 && !has_applied[r])

inline step_down(r) {
    leads[r] = 0; suspended[r] = 0; is_pending[r] = 0; lease_left[r] = 0; round[r] = NONE; round_left[r] = 0
}

inline adopt_term(r, new) {
    if
    :: term[r] < new -> term[r] = new; timeout_now[r] = 0; step_down(r)
    :: else
    fi
}

inline apply_split(r) {
    adopt_term(r, split_term);
    has_applied[r] = 1;
    is_pending[r] = 0;
    right_wait_left[r] = (leads[r] || BUG_RIGHT_PART_CAMPAIGNS_AT_ONCE -> 0 : PROMISE)
}

/* A new leader drops the entry of a split that is not committed, and has no lease before it has applied the others. */
inline elect(r, p) {
    adopt_term(r, elected_term);
    adopt_term(p, elected_term);
    assert(lease_left[3 - r - p] == 0);
    leads[r] = 1;
    if
    :: split == PROPOSED -> split = NONE
    :: split == COMMITTED && !has_applied[r] -> apply_split(r)
    :: else
    fi
}

inline confirm_round(r) {
    round_left[r] = (BUG_LEASE_FROM_THE_ANSWER -> LEASE : round_left[r]);
    if
    :: !suspended[r] && (!is_pending[r] || BUG_RENEWS_DURING_A_SPLIT) -> lease_left[r] = round_left[r]
    :: else
    fi;
    round[r] = NONE;
    round_left[r] = 0
}

/* A restarted replica has forgotten its promise, and acts as if it had just made one. */
#define REPLICA(r) \
    :: d_step { leads[r] && round[r] == NONE -> round[r] = SENT; round_left[r] = LEASE } \
    :: d_step { round[r] == ANSWERED -> confirm_round(r) } \
    :: d_step { step_down(r); promise_left[r] = (BUG_NO_SILENCE_AFTER_A_RESTART -> 0 : PROMISE) } \
    :: d_step { leads[r] && split == NONE -> split = PROPOSED; is_pending[r] = 1 } \
    :: d_step { split == COMMITTED && !has_applied[r] -> apply_split(r) } \
    :: d_step { \
        has_applied[r] && right_wait_left[r] == 0 -> \
        assert(!covers_right_part(0) && !covers_right_part(1) && !covers_right_part(2)) }

/* What replica r does with its peer p. The replicas are alike, so the first election is always the same. */
#define PAIR(r, p) \
    :: d_step { \
        newest_term(r, p) < TERMS && (term[0] > 0 || r == 0 && p == 1) && !leads[r] \
            && promise_left[r] == 0 && promise_left[p] == 0 -> \
        elected_term = newest_term(r, p) + 1; elect(r, p) } \
    :: d_step { \
        timeout_now[r] && term[r] < TERMS && term[p] <= term[r] -> elected_term = term[r] + 1; elect(r, p) } \
    :: d_step { \
        round[r] == SENT && term[p] <= term[r] -> \
        adopt_term(p, term[r]); promise_left[p] = PROMISE; round[r] = ANSWERED } \
    :: d_step { \
        leads[r] && term[p] == term[r] && term[r] < TERMS -> \
        suspended[r] = !BUG_RENEWS_AFTER_A_TRANSFER; lease_left[r] = 0; timeout_now[p] = 1 } \
    :: d_step { \
        is_pending[r] && split == PROPOSED && term[p] <= term[r] -> \
        adopt_term(p, term[r]); split = COMMITTED; split_term = term[r] }

init {
    atomic {
        plant(BUG_NO_MARGIN); plant(BUG_LEASE_FROM_THE_ANSWER); plant(BUG_NO_SILENCE_AFTER_A_RESTART);
        plant(BUG_RENEWS_AFTER_A_TRANSFER); plant(BUG_RENEWS_DURING_A_SPLIT); plant(BUG_RIGHT_PART_CAMPAIGNS_AT_ONCE)
    }
    do
    REPLICA(0) REPLICA(1) REPLICA(2)
    PAIR(0, 1) PAIR(0, 2) PAIR(1, 0) PAIR(1, 2) PAIR(2, 0) PAIR(2, 1)
    :: d_step {
        for (i : 0 .. 2) {
            count_down(promise_left[i]); count_down(lease_left[i]); count_down(round_left[i]);
            count_down(right_wait_left[i])
        }
        skip
    }
    od
}

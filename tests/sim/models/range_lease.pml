/*
 * The lease of a range's leader with three replicas (docs/internals/leases.md).
 * `tests/sim/models/run.sh long range_lease` checks it with spin. It stands for:
 *
 *   storage-node/replica/src/lease.rs
 *   storage-node/replica/src/core/binding.rs
 *   storage-node/replica/src/core/elections.rs
 *   storage-node/replica/src/core/leader_transfer.rs
 *   storage-node/replica/src/split.rs
 *
 * Property: once a leader is elected, of the range or of the right part of its split, no other replica has a lease for
 * its keys.
 *
 * Rounds, streams and late messages are the subject of node_support.pml. Here, a promise and the support for it are
 * UNLIMITED while rounds extend their epoch, and run out after its last round. The nodes go on extending an epoch when
 * the follower has long been bound to another leader. Every step may be delayed for any time. Replicas restart, leaders
 * step down or transfer their leadership, and the range is split once.
 *
 * Each BUG_ plants a mistake that the check must find. TERMS bounds a run.
 */
#include "planted.pml"
#include "lease_times.pml"

bit BUG_NO_SILENCE_AFTER_A_RESTART, BUG_BOUND_FOLLOWER_VOTES, BUG_BOUND_FOLLOWER_CAMPAIGNS, BUG_LEASE_AFTER_A_TRANSFER;
bit BUG_LEASE_NOT_FIXED_DURING_A_SPLIT, BUG_RIGHT_PART_CAMPAIGNS_AT_ONCE, BUG_LEASE_BEFORE_EARLIER_ENTRIES;

#define NONE 0
#define PROPOSED 1
#define COMMITTED 2

/* A follower with an UNLIMITED promise is bound to the leader of its term. */
byte term[3], promise_left[3];
/* For how long leader r counts its follower p. */
byte supports_left[9];
#define support_left(r, p) supports_left[3 * r + p]
/* The latest end of a leader's lease, whatever its support. */
byte limit_left[3];
bit leads[3], suspended[3];
/* The leader of the replica's term has asked it to campaign at once; the request may arrive at any time. */
bit timeout_now[3];

/* The entry of the split, the term of its commit, and for how long each right replica does not campaign. */
byte split, split_term, right_wait_left[3];
bit is_pending[3], has_applied[3];

hidden byte elected_term, i;

#define newest_term(r, p) (term[r] > term[p] -> term[r] : term[p])
#define has_lease(r) \
    (limit_left[r] > 0 && !suspended[r] && support_left(r, 0) + support_left(r, 1) + support_left(r, 2) > 0)
#define covers_right_part(r) (has_lease(r) && !has_applied[r])
#define is_led_by(p, r) (leads[r] && term[r] == term[p])
#define has_leader(p) (is_led_by(p, 0) || is_led_by(p, 1) || is_led_by(p, 2))
#define after_last_round(left, length) left = (left == UNLIMITED -> length : left)

inline step_down(r) {
    leads[r] = 0; suspended[r] = 0; is_pending[r] = 0; limit_left[r] = 0;
    support_left(r, 0) = 0; support_left(r, 1) = 0; support_left(r, 2) = 0
}

/* Every term here has an elected leader, which ends the bindings of earlier terms. */
inline adopt_term(r, new) {
    if
    :: term[r] < new -> term[r] = new; timeout_now[r] = 0; promise_left[r] = 0; step_down(r)
    :: else
    fi
}

inline apply_split(r) {
    adopt_term(r, split_term);
    has_applied[r] = 1;
    is_pending[r] = 0;
    limit_left[r] = (leads[r] -> UNLIMITED : 0);
    right_wait_left[r] = (leads[r] || BUG_RIGHT_PART_CAMPAIGNS_AT_ONCE -> 0 : PROMISE)
}

/* A new leader drops the entry of a split that is not committed, and has no lease before it has applied the others. */
inline elect(r, p) {
    adopt_term(r, elected_term);
    adopt_term(p, elected_term);
    leads[r] = 1;
    split = (split == PROPOSED -> NONE : split);
    limit_left[r] = (split == COMMITTED && !has_applied[r] && !BUG_LEASE_BEFORE_EARLIER_ENTRIES -> 0 : UNLIMITED)
}

/* A restarted replica has forgotten its binding, and acts as if it had just made a promise. */
inline restart(p) {
    step_down(p);
    after_last_round(support_left(0, p), LEASE);
    after_last_round(support_left(1, p), LEASE);
    after_last_round(support_left(2, p), LEASE);
    promise_left[p] = (BUG_NO_SILENCE_AFTER_A_RESTART -> 0 : PROMISE)
}

/* The second step is the arrival of a release, or the end of an epoch after the leader's restart. */
#define REPLICA(r) \
    :: d_step { leads[r] -> step_down(r) } \
    :: d_step { promise_left[r] == UNLIMITED && !has_leader(r) -> promise_left[r] = 0 } \
    :: d_step { restart(r) } \
    :: d_step { \
        leads[r] && split == NONE -> \
        split = PROPOSED; is_pending[r] = 1; \
        limit_left[r] = (BUG_LEASE_NOT_FIXED_DURING_A_SPLIT -> UNLIMITED : LEASE) } \
    :: d_step { split == COMMITTED && !has_applied[r] -> apply_split(r) }

/* What replica r does with its peer p. The replicas are alike, so the first election is always the same. */
#define PAIR(r, p) \
    :: d_step { term[r] < term[p] && has_lease(r) -> assert(!has_lease(r)) } \
    :: d_step { has_applied[p] && right_wait_left[p] == 0 && covers_right_part(r) -> assert(!covers_right_part(r)) } \
    :: d_step { \
        newest_term(r, p) < TERMS && (term[0] > 0 || r == 0 && p == 1) && !leads[r] \
            && (promise_left[r] == 0 || BUG_BOUND_FOLLOWER_CAMPAIGNS) \
            && (promise_left[p] == 0 || BUG_BOUND_FOLLOWER_VOTES) -> \
        elected_term = newest_term(r, p) + 1; elect(r, p) } \
    :: d_step { \
        timeout_now[r] && term[r] < TERMS && term[p] <= term[r] -> elected_term = term[r] + 1; elect(r, p) } \
    :: d_step { \
        leads[r] && term[p] <= term[r] -> \
        adopt_term(p, term[r]); promise_left[p] = UNLIMITED; support_left(r, p) = UNLIMITED } \
    :: d_step { \
        support_left(r, p) == UNLIMITED -> \
        support_left(r, p) = LEASE; promise_left[p] = (is_led_by(p, r) -> PROMISE : promise_left[p]) } \
    :: d_step { \
        is_led_by(p, r) && term[r] < TERMS -> \
        suspended[r] = !BUG_LEASE_AFTER_A_TRANSFER; timeout_now[p] = 1 } \
    :: d_step { \
        is_pending[r] && split == PROPOSED && term[p] <= term[r] -> \
        adopt_term(p, term[r]); split = COMMITTED; split_term = term[r] }

init {
    atomic {
        plant(BUG_NO_MARGIN); plant(BUG_NO_SILENCE_AFTER_A_RESTART); plant(BUG_BOUND_FOLLOWER_VOTES);
        plant(BUG_BOUND_FOLLOWER_CAMPAIGNS); plant(BUG_LEASE_AFTER_A_TRANSFER);
        plant(BUG_LEASE_NOT_FIXED_DURING_A_SPLIT); plant(BUG_RIGHT_PART_CAMPAIGNS_AT_ONCE);
        plant(BUG_LEASE_BEFORE_EARLIER_ENTRIES)
    }
    do
    REPLICA(0) REPLICA(1) REPLICA(2)
    PAIR(0, 1) PAIR(0, 2) PAIR(1, 0) PAIR(1, 2) PAIR(2, 0) PAIR(2, 1)
    :: d_step {
        for (i : 0 .. 2) { count_down(promise_left[i]); count_down(limit_left[i]); count_down(right_wait_left[i]) }
        for (i : 0 .. 8) { count_down(supports_left[i]) }
        skip
    }
    od
}

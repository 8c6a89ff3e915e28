/*
 * The lease of the timestamp oracle (docs/internals/placement.md).
 * `tests/sim/models/run.sh long oracle_lease` checks it with spin. It stands for:
 *
 *   placement/src/consensus/lease.rs
 *   placement/src/consensus/lease_length.rs
 *   placement/src/consensus/confirm.rs
 *
 * Property: a request that begins after a timestamp was received gets no timestamp of an earlier leader. A leader
 * begins above the timestamps of earlier ones, also where it goes on in a window that was ended (tested in
 * placement/src/oracle/window/tests.rs), so its ballot stands for its timestamps.
 *
 * Every step may be delayed for any time or never happen, which covers paused members and lost or late messages. Any
 * member may campaign at any moment and voters promise nothing, which covers forced elections and transfers. A lease
 * always counts by the slowest clock and a wait by the fastest one. Each FAULT_ adds to that:
 *
 *   FAULT_RESTARTS   a third election, and a member restarts
 *   FAULT_MEMBERS    the voters change from {0, 1, 2} to {2}, so that old and new majorities need not meet
 *   FAULT_LENGTHS    the length of the lease is doubled, and lowered again
 *   FAULT_UPGRADE    member 2 runs a release that knows no lease, until it is upgraded
 *   FAULT_RECOVERY   members 1 and 2 are lost, and a new generation begins while member 0 still runs
 *
 * Each BUG_ plants a mistake that the check must find. LEASE_MS and WAIT_MS come from lease.rs.
 */

/* One tick on the slowest and on the fastest clock: their rates differ by a fifth. A lease lasts for TICKS. */
#define SLOW_MS (LEASE_MS / TICKS)
#define FAST_MS (SLOW_MS * 5 / 4)

#ifdef FAULT_RESTARTS
#define BALLOT_MAX 3
#else
#define BALLOT_MAX 2
#endif

#define OLD 0
#define JOINT 1
#define NEW 2

#define FOLLOWER 0
#define CANDIDATE 1
#define ELECTED 2
/* A round has succeeded under the present vote. */
#define CONFIRMED 3

#define NONE 0
#define ASKING 1
/* The round has succeeded, and its callers have not been served yet. */
#define ANSWERED 2

#define has(set, m) (((set) >> (m)) & 1)
#define old_majority(set) (has(set, 0) + has(set, 1) + has(set, 2) >= 2)
#define majority(c, set) (((c) == NEW || old_majority(set)) && ((c) == OLD || has(set, 2)))
/* Orders logs as Raft does: by the ballot of the last entry, then by length. */
#define last(m) (log_ballot[m] * 8 + voters[m] + lengths[m])

/* On disk. The only entries are the first one of each leader, and changes of the voters and of the length. */
byte vote[3], log_ballot[3], voters[3], lengths[3];
#define stores_long(m) (lengths[m] == 1)

/* In memory. `acks` are the members that voted for a candidate, or have the whole log of a leader. */
byte role[3], acks[3], lease_ballot[3], round[3], round_voters[3], round_acks[3];
short lease_left[3], wait_left[3], round_left[3];
bool uses_long[3];
/* The newest timestamp that had been received when the callers of the round began. */
byte round_floor[3];

byte ballots, newest;
bool is_old_release, is_level_2, is_recovered, has_restarted;

#define runs(m) (!is_recovered || m != 1)
#define leads(m) (role[m] >= ELECTED)
#define is_committed(m) (leads(m) && majority(voters[m], acks[m]))

#if defined(BUG_SOLE_VOTER_DOES_NOT_WAIT)
#define waits(m) (voters[m] != NEW)
#elif defined(BUG_RESTARTED_MEMBER_DOES_NOT_WAIT)
#define waits(m) (!has_restarted)
#elif defined(BUG_NO_WAIT)
#define waits(m) false
#else
#define waits(m) (m != 2 || !is_old_release)
#endif

#if defined(BUG_LEASE_AT_LEVEL_1) || defined(BUG_LEVEL_READ_AFTER_THE_ROUND)
#define may_lease true
#else
#define may_lease is_level_2
#endif

#ifdef BUG_NO_MARGIN
#define WAIT LEASE_MS
#else
#define WAIT WAIT_MS
#endif

#ifdef FAULT_LENGTHS
#define LONG_MS (2 * LEASE_MS)
#else
#define LONG_MS LEASE_MS
#endif

#if defined(BUG_LENGTH_IGNORED)
#define waits_long(m) false
#elif defined(BUG_RECOVERED_LENGTH_TRUSTED)
#define waits_long(m) stores_long(m)
#else
#define waits_long(m) (stores_long(m) || is_recovered)
#endif

#ifdef BUG_LENGTH_USED_BEFORE_COMMIT
#define may_use_long(m) stores_long(m)
#else
#define may_use_long(m) (stores_long(m) && is_committed(m))
#endif

#if defined(BUG_LOWERED_DURING_OWN_LEASE)
#define may_lower(m) (wait_left[m] == 0)
#elif defined(BUG_LOWERED_DURING_WAIT)
#define may_lower(m) (lease_left[m] <= LEASE_MS)
#else
#define may_lower(m) (wait_left[m] == 0 && lease_left[m] <= LEASE_MS)
#endif

#ifdef BUG_ROUND_REPLACES_WAIT
#define may_serve_round(m) true
#else
#define may_serve_round(m) (wait_left[m] == 0)
#endif

inline end_round(m) {
    round[m] = NONE; round_voters[m] = 0; round_acks[m] = 0; round_left[m] = 0; round_floor[m] = 0
}

/* The lease is kept: the program does not rely on noticing that it was deposed. */
inline step_down(m) {
    if
    :: lease_left[m] > 0 && wait_left[m] == 0 -> skip
    :: else -> lease_left[m] = 0; lease_ballot[m] = 0
    fi;
    role[m] = FOLLOWER; acks[m] = 0; wait_left[m] = 0; uses_long[m] = false; end_round(m)
}

inline restart(m) {
    lease_left[m] = 0; step_down(m)
}

inline hand_out(ballot, floor) {
    assert(ballot >= floor);
    newest = (ballot > newest -> ballot : newest)
}

#define count_down(left, step) left = (left > step -> left - step : 0)

inline tick(m) {
    count_down(lease_left[m], SLOW_MS); count_down(round_left[m], SLOW_MS);
    count_down(wait_left[m], FAST_MS);
    lease_ballot[m] = (lease_left[m] > 0 -> lease_ballot[m] : 0)
}

/* The messages of member m to member p, each with its answer. */
#define MESSAGES(p) \
    :: d_step { !is_recovered && role[m] == CANDIDATE && vote[p] < vote[m] && last(p) <= last(m) -> \
        vote[p] = vote[m]; step_down(p); acks[m] = acks[m] | (1 << p) } \
    :: d_step { !is_recovered && leads(m) && !has(acks[m], p) && vote[p] <= vote[m] -> \
        vote[p] = vote[m]; step_down(p); \
        log_ballot[p] = vote[m]; voters[p] = voters[m]; lengths[p] = lengths[m]; acks[m] = acks[m] | (1 << p) } \
    :: d_step { !is_recovered && round[m] == ASKING && !has(round_acks[m], p) && vote[p] <= vote[m] -> \
        round_acks[m] = round_acks[m] | (1 << p) }

proctype member(byte m; byte left; byte right) {
end:
    do
    MESSAGES(left)
    MESSAGES(right)
    :: d_step { runs(m) && !leads(m) && ballots < BALLOT_MAX && (voters[m] != NEW || m == 2) ->
        ballots++; vote[m] = ballots; role[m] = CANDIDATE; acks[m] = 1 << m }
    :: d_step { role[m] == CANDIDATE && majority(voters[m], acks[m]) ->
        role[m] = ELECTED; log_ballot[m] = vote[m]; acks[m] = 1 << m }

    /* A round begins, with or without callers. The first one of a leader ends after its first entry. */
    :: d_step { round[m] == NONE && leads(m) ->
        round[m] = ASKING; round_voters[m] = voters[m]; round_acks[m] = 1 << m;
        round_left[m] = (may_lease -> LONG_MS : 0); round_floor[m] = newest }
    :: d_step { round[m] == ASKING && majority(round_voters[m], round_acks[m]) && (role[m] == CONFIRMED || is_committed(m)) ->
        if
        :: role[m] == ELECTED -> role[m] = CONFIRMED; lease_left[m] = 0;
            wait_left[m] = (waits(m) -> (waits_long(m) -> WAIT * LONG_MS / LEASE_MS : WAIT) : 0)
        :: else -> skip
        fi;
#ifdef BUG_LEASE_FROM_THE_ANSWER
        round_left[m] = LEASE_MS;
#endif
#ifdef BUG_LEVEL_READ_AFTER_THE_ROUND
        round_left[m] = (is_level_2 -> round_left[m] : 0);
#endif
        count_down(round_left[m], (uses_long[m] -> 0 : LONG_MS - LEASE_MS));
        lease_left[m] = (round_left[m] > lease_left[m] -> round_left[m] : lease_left[m]);
        lease_ballot[m] = (lease_left[m] > 0 -> vote[m] : 0);
        round[m] = ANSWERED; round_voters[m] = 0; round_acks[m] = 0; round_left[m] = 0 }
    :: d_step { round[m] != NONE -> end_round(m) }

    /* A request is served by its round, or under the lease. The worst one for a lease has only just begun. */
    :: d_step { round[m] == ANSWERED && may_serve_round(m) -> hand_out(vote[m], round_floor[m]); end_round(m) }
    :: d_step { lease_left[m] > 0 && wait_left[m] == 0 -> hand_out(lease_ballot[m], newest) }

#ifdef FAULT_RESTARTS
    :: d_step { !has_restarted && role[m] != FOLLOWER -> has_restarted = true; restart(m) }
#endif
#ifdef FAULT_LENGTHS
    :: d_step { role[m] == CONFIRMED && (lengths[m] == 0 || (stores_long(m) && !uses_long[m] && may_lower(m))) ->
        lengths[m]++; acks[m] = 1 << m }
    :: d_step { role[m] == CONFIRMED && may_use_long(m) -> uses_long[m] = !uses_long[m] }
#endif
#ifdef FAULT_MEMBERS
    :: d_step { is_committed(m) && voters[m] < NEW -> voters[m]++; acks[m] = 1 << m }
#endif
    od
}

init {
    /* Member 0 was elected by all. */
    d_step {
        ballots = 1; role[0] = CONFIRMED; acks[0] = 7;
        vote[0] = 1; vote[1] = 1; vote[2] = 1; log_ballot[0] = 1; log_ballot[1] = 1; log_ballot[2] = 1;
#ifdef FAULT_UPGRADE
        is_old_release = true
#else
        is_level_2 = true
#endif
    }
    atomic { run member(0, 1, 2); run member(1, 0, 2); run member(2, 0, 1) }
end:
    do
    :: d_step { tick(0); tick(1); tick(2) }
#ifdef BUG_CLOCK_STOPS_IN_SUSPENSION
    :: d_step { tick(1); tick(2) }
#endif
#ifdef FAULT_UPGRADE
    :: d_step { is_old_release -> is_old_release = false; restart(2) }
    :: d_step { !is_old_release -> is_level_2 = true }
#endif
#ifdef FAULT_RECOVERY
    :: d_step { !is_recovered && ballots < BALLOT_MAX -> is_recovered = true; restart(1); restart(2); voters[2] = NEW }
#endif
    od
}

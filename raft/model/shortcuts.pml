/*
 * A Spin model of the rules that let a follower serve a request in one round trip. It checks that no two members
 * commit different entries at one index, and that a read index covers every entry that was committed on any
 * member before the read began. "One round trip" in docs/internals/raft.md explains the rules, and run.sh lists
 * the configurations that are checked.
 *
 * The model has no queues. Everything that the leader of a term has ever sent stays available,
 * and any member may receive any part of it at any later time, or never. That covers loss, duplication, delay
 * and reordering. Acknowledgements are kept in the same way, even if their sender has lost its data since.
 *
 * These things are simplified:
 *
 * - An election is one step, in which a majority votes. It may skip terms, as after elections that nobody won.
 * - A follower's writes are durable at once. Only a leader's log has a part that a crash can lose.
 * - Announcements reach every member, and not only the voters.
 * - A member that loses its data gets the term reports at that moment, which is when they demand the least.
 * - A run has one read. Reads do not affect each other or the log, so overlapping rounds add no behaviour.
 * - There are no snapshots.
 */

/*
 * The parameters, which run.sh sets:
 *
 *   MEMBERS            The number of members. Those that are not voters behave as learners.
 *   TERMS, ENTRIES     The last term, and the maximum length of a log.
 *   VOTERS0..VOTERS2   The voters after 0, 1 and 2 membership changes, with one bit for each member.
 *   CHANGES, LOSSES    The maximum numbers of membership changes in a log, and of emptied members.
 *   BUG                One of the following faults, which the model must detect.
 */
#define NONE 0
#define ANNOUNCE_UNWRITTEN 1        /* The leader announces entries that are not durable. */
#define KEEP_ANNOUNCEMENT 2         /* A follower uses an announcement of an earlier term. */
#define COMMIT_OLDER_TERM 3         /* A follower commits up to an entry of an earlier term. */
#define COMMIT_IN_MINORITY 4        /* A follower commits although it is not a majority with the leader. */
#define COMMIT_DURING_CHANGE 5      /* A follower commits although its log has an unapplied change. */
#define COMMIT_WHILE_RECOVERING 6   /* A follower commits although it has lost its data. */
#define READ_BELOW_ANNOUNCEMENT 7   /* A read index is only the leader's commit index. */
#define READ_IN_MINORITY 8          /* The leader responds at once to a member that is no majority with it. */
#define REQUEST_AS_ECHO 9           /* A request that was sent before a read began confirms that read. */

/* An entry is twice its term, plus one if it is a membership change. Indexes start at 1. */
#define TERM_OF(entry) ((entry) / 2)
#define IS_CHANGE(entry) ((entry) % 2)

#define HAS(set, member) (((set) >> (member)) & 1)
#define COUNT(set) (HAS(set, 0) + HAS(set, 1) + HAS(set, 2) + HAS(set, 3))
#define MAX(a, b) ((a) > (b) -> (a) : (b))
#define MIN(a, b) ((a) < (b) -> (a) : (b))

/* Spin accepts no array element as a bound of `for` or `select`, or as an argument. The ranges are inclusive. */
#define FOR(x, low, high) x = low; do :: x > (high) -> break :: else ->
#define NEXT(x) ; x++ od; skip
#define CHOOSE(x, low, high) x = low; do :: x < (high) -> x++ :: break od; skip

/* The state of each member. */
byte term[MEMBERS] = 1, last[MEMBERS], commit[MEMBERS], applied_changes[MEMBERS];
bool leads[MEMBERS], recovering[MEMBERS];
byte logs[MEMBERS * (ENTRIES + 1)];
#define LOG(member, index) logs[(member) * (ENTRIES + 1) + (index)]

/* For each term, its leader (or MEMBERS if it has none), and what that leader has sent and received. */
byte leader[TERMS + 1] = MEMBERS, sent_last[TERMS + 1], sent_commit[TERMS + 1], announced[TERMS + 1];
byte sent_logs[(TERMS + 1) * (ENTRIES + 1)], acknowledgements[(TERMS + 1) * MEMBERS];
#define SENT(in_term, index) sent_logs[(in_term) * (ENTRIES + 1) + (index)]
#define ACKNOWLEDGED(in_term, member) acknowledgements[(in_term) * MEMBERS + (member)]

/* The last durable entry of each member while it leads. */
byte durable[MEMBERS];

/* What a recovering member must reach. */
byte losses, reported_term, reported_last;

/* The entries that any member has committed. */
byte committed[ENTRIES + 1];
byte committed_last;

/* The read. It must see the entries up to `read_needs`. */
mtype = { idle, requested, in_round };
mtype read = idle;
byte reader, read_term, read_needs, read_index, echoes;

/* Scratch variables, which are zero between two steps. `m` is the member that takes the step. */
byte m, t, k, quorum, i, j, n;
bool holds;

#define VOTERS (applied_changes[m] == 0 -> VOTERS0 : (applied_changes[m] == 1 -> VOTERS1 : VOTERS2))
#define IS_MAJORITY(set) (2 * COUNT((set) & VOTERS) > COUNT(VOTERS))
#define WITH_LEADER(other) IS_MAJORITY((1 << (other)) | (1 << leader[term[m]]))
/* The first leader has committed an entry before the model starts. */
#define HAS_COMMITTED_IN_TERM (term[m] == 1 || TERM_OF(LOG(m, commit[m])) == term[m])
#define READ_INDEX MAX(sent_commit[term[m]], (BUG == READ_BELOW_ANNOUNCEMENT -> 0 : announced[term[m]]))

/* Sets n to the number of membership changes up to index `upto` in the log of member m. */
inline count_changes(upto) {
    n = 0;
    FOR(i, 1, upto) n = n + IS_CHANGE(LOG(m, i)) NEXT(i);
}

inline commit_to(index) {
    FOR(i, 1, index)
        assert(i > committed_last || committed[i] == LOG(m, i));
        committed[i] = LOG(m, i)
    NEXT(i);
    committed_last = MAX(committed_last, index);
    commit[m] = MAX(commit[m], index)
}

inline truncate_after(index) {
    FOR(i, index + 1, ENTRIES) LOG(m, i) = 0 NEXT(i);
    last[m] = index
}

inline enter_term(who, new_term) {
    if
    :: term[who] < new_term -> term[who] = new_term; leads[who] = false; durable[who] = 0
    :: else
    fi
}

inline append(is_change) {
    last[m]++;
    LOG(m, last[m]) = 2 * term[m] + is_change;
    SENT(term[m], last[m]) = LOG(m, last[m]);
    sent_last[term[m]] = last[m]
}

/* Member m wins term t with the votes of `quorum`. */
inline elect() {
    j = commit[m]; count_changes(j);
    holds = last[m] < ENTRIES && n == applied_changes[m] && HAS(quorum, m) &&
        (quorum & VOTERS) == quorum && IS_MAJORITY(quorum);
    FOR(i, 0, MEMBERS - 1)
        n = last[i];
        holds = holds && (!HAS(quorum, i) || (!recovering[i] && term[i] < t &&
            TERM_OF(LOG(i, n)) * 8 + n <= TERM_OF(LOG(m, last[m])) * 8 + last[m]))
    NEXT(i);
    if
    :: holds ->
        assert(leader[t] == MEMBERS);
        FOR(i, 0, MEMBERS - 1) if :: HAS(quorum, i) -> enter_term(i, t) :: else fi NEXT(i);
        leads[m] = true;
        durable[m] = last[m];
        leader[term[m]] = m;
        sent_commit[term[m]] = commit[m];
        FOR(i, 1, last[m]) SENT(term[m], i) = LOG(m, i) NEXT(i);
        append(0)
    :: else
    fi
}

/* Member m receives the entries up to k from the leader of term t, and acknowledges them. */
inline receive() {
    enter_term(m, t);
    FOR(n, 1, k)
        if
        :: LOG(m, n) != SENT(t, n) ->
            assert(n > commit[m]);
            truncate_after(n);
            LOG(m, n) = SENT(t, n)
        :: else
        fi
    NEXT(n);
    /* A leader proposes a change only after it has committed the previous one, and the message says so. */
    n = 0;
    quorum = 0;
    FOR(i, 1, k) if :: IS_CHANGE(LOG(m, i)) -> n = quorum; quorum = i :: else fi NEXT(i);
    commit_to(n);
    if
    :: !recovering[m] -> ACKNOWLEDGED(term[m], m) = MAX(ACKNOWLEDGED(term[m], m), k)
    :: else
    fi
}

/* The leader m commits up to k, if a majority has that entry. */
inline commit_as_leader() {
    quorum = (durable[m] >= k) << m;
    FOR(i, 0, MEMBERS - 1) quorum = quorum | ((ACKNOWLEDGED(term[m], i) >= k) << i) NEXT(i);
    if
    :: IS_MAJORITY(quorum) -> commit_to(k); sent_commit[term[m]] = k
    :: else
    fi
}

/* The follower m commits up to k, which the leader has announced. */
inline commit_as_follower() {
    j = last[m]; count_changes(j);
    if
    :: (TERM_OF(LOG(m, k)) == term[m] || BUG == COMMIT_OLDER_TERM) &&
        (HAS(VOTERS, m) && WITH_LEADER(m) || BUG == COMMIT_IN_MINORITY) &&
        (n == applied_changes[m] || BUG == COMMIT_DURING_CHANGE) &&
        (!recovering[m] || BUG == COMMIT_WHILE_RECOVERING) -> commit_to(k)
    :: else
    fi
}

inline apply_change() {
    j = commit[m]; count_changes(j);
    applied_changes[m] = MIN(applied_changes[m] + 1, n);
    if
    :: !HAS(VOTERS, m) -> leads[m] = false; durable[m] = 0
    :: else
    fi
}

inline crash_leader() {
    j = durable[m]; truncate_after(j);
    commit[m] = MIN(commit[m], last[m]);
    j = commit[m]; count_changes(j);
    applied_changes[m] = MIN(applied_changes[m], n);
    leads[m] = false;
    durable[m] = 0
}

inline lose_data() {
    losses++;
    truncate_after(0);
    term[m] = 0; leads[m] = false; commit[m] = 0; applied_changes[m] = 0; recovering[m] = true;
    durable[m] = 0;
    FOR(i, 0, MEMBERS - 1) reported_term = MAX(reported_term, term[i]) NEXT(i);
    n = leader[reported_term];
    if
    :: n < MEMBERS -> reported_last = (leads[n] -> last[n] : ENTRIES + 1)
    :: else
    fi
}

inline recover() {
    j = last[m]; count_changes(j);
    if
    :: n == applied_changes[m] && (term[m] > reported_term || last[m] >= reported_last) ->
        recovering[m] = false; reported_term = 0; reported_last = 0
    :: else
    fi
}

inline end_read() {
    read = idle; reader = 0; read_term = 0; read_needs = 0; read_index = 0; echoes = 0
}

inline serve_read(index) {
    assert(index >= read_needs);
    end_read()
}

inline leader_step() {
    if
    :: last[m] < ENTRIES -> d_step { append(0) }
    :: last[m] < ENTRIES && HAS_COMMITTED_IN_TERM -> d_step {
        j = last[m]; count_changes(j);
        if :: n == applied_changes[m] && n < CHANGES -> append(1) :: else fi
       }
    :: durable[m] < last[m] -> durable[m]++
    :: COUNT(VOTERS) <= 3 ->
        announced[term[m]] = MAX(announced[term[m]], (BUG == ANNOUNCE_UNWRITTEN -> last[m] : durable[m]))
    :: commit[m] < last[m] ->
        CHOOSE(k, commit[m] + 1, last[m]);
        d_step { if :: TERM_OF(LOG(m, k)) == term[m] -> commit_as_leader() :: else fi }
    :: d_step { crash_leader() }
    /* The leader responds to the request at once, or starts a round for it. */
    :: read == requested && read_term == term[m] && HAS_COMMITTED_IN_TERM ->
        if
        :: reader != m && (WITH_LEADER(reader) || BUG == READ_IN_MINORITY) -> j = READ_INDEX; serve_read(j)
        :: READ_INDEX < read_needs -> read = in_round; reader = 0; read_index = READ_INDEX; echoes = 1 << m
        :: else
        fi
    :: read == in_round && read_term == term[m] && IS_MAJORITY(echoes) -> serve_read(read_index)
    :: else
    fi
}

inline follower_step() {
    if
    :: CHOOSE(t, MAX(term[m], 1), TERMS);
        CHOOSE(k, 0, sent_last[t]);
        d_step { if :: leader[t] != MEMBERS && leader[t] != m -> receive() :: else fi }
    :: leader[term[m]] != MEMBERS && leader[term[m]] != m && commit[m] < last[m] ->
        CHOOSE(k, commit[m] + 1, last[m]);
        t = (BUG == KEEP_ANNOUNCEMENT -> term[m] - 1 : term[m]);
        if
        :: k <= sent_commit[term[m]] && LOG(m, k) == SENT(term[m], k) -> d_step { commit_to(k) }
        :: k <= MAX(announced[term[m]], announced[t]) -> d_step { commit_as_follower() }
        :: else
        fi
    :: term[m] < TERMS -> CHOOSE(t, term[m] + 1, TERMS); CHOOSE(quorum, 1, (1 << MEMBERS) - 1); d_step { elect() }
    :: recovering[m] && term[m] >= reported_term && leader[term[m]] != m && TERM_OF(LOG(m, last[m])) == term[m] ->
        d_step { recover() }
    fi
}

/* Clears the values that can have no further effect, which makes the state space much smaller. */
inline forget() {
    FOR(t, 1, TERMS)
        holds = leader[t] < MEMBERS && leads[leader[t]] && term[leader[t]] == t;
        FOR(i, 0, MEMBERS - 1)
            if :: !holds || ACKNOWLEDGED(t, i) <= sent_commit[t] -> ACKNOWLEDGED(t, i) = 0 :: else fi
        NEXT(i);
        if
        :: read != idle && read_term == t && leader[t] < MEMBERS && !holds -> end_read()
        :: else
        fi;
        if :: announced[t] <= sent_commit[t] -> announced[t] = 0 :: else fi
    NEXT(t);
    /* A follower's commit index matters only for the membership changes that it may apply. */
    FOR(m, 0, MEMBERS - 1)
        do :: !leads[m] && commit[m] > 0 && !IS_CHANGE(LOG(m, commit[m])) -> commit[m]-- :: else -> break od
    NEXT(m);
    m = 0; t = 0; k = 0; quorum = 0; i = 0; j = 0; n = 0; holds = false
}

init {
    d_step { leads[0] = true; leader[1] = 0 }
    do
    :: atomic {
        CHOOSE(m, 0, MEMBERS - 1);
        if
        :: leads[m] -> leader_step()
        :: !leads[m] -> follower_step()
        :: CHANGES > 0 -> d_step { apply_change() }
        :: losses < LOSSES -> d_step { lose_data() }
        /* The read index of a term only grows, so a read is of no interest if it is already high enough. */
        :: read == idle && !recovering[m] && READ_INDEX < committed_last ->
            read = requested; reader = m; read_term = term[m]; read_needs = committed_last
        :: read == in_round && !recovering[m] &&
            (term[m] == read_term || BUG == REQUEST_AS_ECHO && term[m] > read_term) -> echoes = echoes | (1 << m)
        fi;
        d_step { forget() }
       }
    od
}

// Reads which changes `mnc workers skip` has listed in the note mnc.skip. No I/O.
//
// The command also terminates the delivered ones. But a replica only notices that at the ack floor,
// and a change that hasn't been delivered can't be terminated.
//
// The note has the consumer's creation time, a Unix time in seconds by which all its changes were
// stored, and their sequence numbers. The two times keep the note from applying to a recreated
// consumer, or to sequence numbers that a restored stream reuses.

package mnc

import (
	"strconv"
	"strings"
	"time"
)

// skips has the changes to acknowledge without a call.
type skips struct {
	until time.Time
	seqs  map[int64]bool
}

func readSkips(state *consumerState) skips {
	words := strings.Fields(state.config.Metadata["mnc.skip"])
	if len(words) < 2 || words[0] != state.created {
		return skips{}
	}
	until, _ := strconv.ParseInt(words[1], 10, 64) // a malformed number is 0, which matches nothing
	s := skips{time.Unix(until, 0), map[int64]bool{}}
	for _, word := range words[2:] {
		seq, _ := strconv.ParseInt(word, 10, 64)
		s.seqs[seq] = true
	}
	return s
}

func (s skips) has(m *message) bool { return s.seqs[m.seq] && m.stored().Before(s.until) }

// A follower's position, and the text form in which applications store it.

package mnc

import (
	"fmt"
	"regexp"
	"strconv"
	"strings"
	"time"
)

// position says how far a consumer has read. All three clients use the same text form. Times are
// the server's.
type position struct {
	seq      int64     // every matching message up to this sequence number was delivered
	createdS int64     // when the stream was created
	stored   time.Time // no message after seq is older
	anchor   int64     // the last delivered event: 0 if there was none, or unknownAnchor
	anchorNs int64     // the anchor's timestamp, which identifies it if numbers are reused; 0 once it is gone
	// The stream's end when the consumer started without a position. Messages up to here may have
	// been removed before that start, which is not a loss.
	preexistingSeq int64
}

// unknownAnchor is the anchor of a position with only two or three numbers.
const unknownAnchor = -1

// positionForm allows the seventh number of an old position, which repeats the third.
var positionForm = regexp.MustCompile(`^\d+@\d+(@\d+((@\d+){3,4})?)?$`)

func parsePosition(text string) (*position, error) {
	var numbers []int64
	isValid := positionForm.MatchString(text)
	for field := range strings.SplitSeq(text, "@") {
		number, err := strconv.ParseInt(field, 10, 64)
		numbers, isValid = append(numbers, number), isValid && err == nil
	}
	if !isValid {
		return nil, fmt.Errorf("%q is not a position that this client has returned", text)
	}
	stored := time.Unix(numbers[min(2, len(numbers)-1)], 0)
	parsed := position{numbers[0], numbers[1], stored, unknownAnchor, 0, numbers[0]}
	if len(numbers) > 3 {
		parsed.anchor, parsed.anchorNs, parsed.preexistingSeq = numbers[3], numbers[4], numbers[5]
	}
	if parsed.anchor > 0 && parsed.seq < parsed.preexistingSeq {
		parsed.preexistingSeq = 0 // the consumer that knew how many messages were left below preexistingSeq is gone
	}
	return &parsed, nil
}

func (p position) String() string {
	text := fmt.Sprintf("%d@%d@%d", p.seq, p.createdS, p.stored.Unix())
	if p.anchor == unknownAnchor {
		return text
	}
	return fmt.Sprintf("%s@%d@%d@%d", text, p.anchor, p.anchorNs, p.preexistingSeq)
}

// accountsFor says whether nothing was missed if the collection's last event is eventSeq.
func (p position) accountsFor(eventSeq int64) bool {
	isBeforeStart := p.anchor <= eventSeq && eventSeq <= p.preexistingSeq && (p.anchor <= 0 || p.preexistingSeq <= p.seq)
	return eventSeq == p.anchor || isBeforeStart
}

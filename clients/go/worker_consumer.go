// Reads and changes one of a worker's durable consumers.

package mnc

import (
	"bytes"
	"context"
	"encoding/json"
	"errors"
	"fmt"
	"maps"
	"slices"
	"strconv"
	"strings"
	"sync"
	"sync/atomic"
	"time"

	"github.com/nats-io/nats.go/jetstream"
)

const (
	priorityGroup = "mnc"
	// A replica loses its pin after this time without a pull.
	pinTimeout = 3 * time.Second
)

// errReplaced says that the consumer which the replica has joined no longer exists, so the replica joins again.
var errReplaced = errors.New("the consumer was replaced")

// configFields is a consumer's configuration, or a part of it. With a struct, an update would drop
// the fields that only a newer server knows.
type configFields map[string]any

var (
	withPin = configFields{
		"priority_policy": "pinned_client", "priority_groups": []string{priorityGroup}, "priority_timeout": pinTimeout,
	}
	withoutPin = configFields{"priority_policy": nil, "priority_groups": nil, "priority_timeout": nil}
)

// consumerState is what a worker needs from the answer to CONSUMER.INFO.
type consumerState struct {
	config                       jetstream.ConsumerConfig
	configJSON                   json.RawMessage
	consumerSeq, deliveredSeq    int64
	acknowledgedSeq              int64 // no message up to this one is unacknowledged
	undelivered                  int64
	unacknowledged, waitingPulls int
	pin                          string // the id of the pinned replica's pulls; empty if no replica is pinned
	serverTime, created          string
	now                          time.Time // the server's
	isRestarting                 bool      // whether `mnc workers` wants the replicas to stay away, so that it can take over
}

func (s *consumerState) UnmarshalJSON(data []byte) error {
	var info jetstream.ConsumerInfo
	err := json.Unmarshal(data, &info)
	*s = consumerState{
		config: info.Config, configJSON: parseObject(data)["config"],
		consumerSeq: int64(info.Delivered.Consumer), deliveredSeq: int64(info.Delivered.Stream),
		acknowledgedSeq: int64(info.AckFloor.Stream), undelivered: int64(info.NumPending),
		unacknowledged: info.NumAckPending, waitingPulls: info.NumWaiting, now: info.TimeStamp,
		serverTime: info.TimeStamp.Format(time.RFC3339Nano), created: info.Created.Format(time.RFC3339Nano),
	}
	if len(info.PriorityGroups) > 0 {
		s.pin = info.PriorityGroups[0].PinnedClientID
	}
	if untilS, err := strconv.ParseInt(info.Config.Metadata["mnc.restart"], 10, 64); err == nil {
		s.isRestarting = info.TimeStamp.Unix() < untilS
	}
	if s.unacknowledged == 0 {
		s.acknowledgedSeq = s.deliveredSeq
	}
	return err
}

func (s *consumerState) isPinned() bool {
	return slices.Equal(s.config.PriorityGroups, []string{priorityGroup})
}

// restoredIn returns the creation time of the stream in which mnc has restored the consumer, or nothing.
func (s *consumerState) restoredIn() string { return s.config.Metadata["mnc.restored"] }

// generation returns what a replica learns once, when it joins. Only a new consumer can change it.
// created won't do, because some servers change such times at a restart.
func (s *consumerState) generation() string {
	facts := []string{strconv.FormatUint(max(s.config.OptStartSeq, 1), 10)}
	for _, name := range []string{"collection", "filter", "count", "field", "floor", "restored"} {
		facts = append(facts, s.config.Metadata["mnc."+name])
	}
	return strings.Join(facts, "|")
}

// hasPassed says whether the consumer's ack floor has reached an entry.
func (s *consumerState) hasPassed(e *entry) bool { return e.seq <= s.acknowledgedSeq }

// stepTowards returns the next edit on the way to this window, or nil. Only a pinned consumer may
// have a window of more than one.
func (s *consumerState) stepTowards(window int) configFields {
	switch needsPin := max(window, s.config.MaxAckPending, s.unacknowledged) > 1; {
	case needsPin && !s.isPinned():
		return withPin
	case s.isPinned() && !needsPin:
		return withoutPin
	case s.config.MaxAckPending != window:
		return configFields{"max_ack_pending": window}
	}
	return nil
}

// durable is the consumer of one partition. It is safe for concurrent use.
type durable struct {
	name         string
	generation   string // the generation of the consumer that this replica has joined; empty until then
	updating     sync.Mutex
	rejectsNotes atomic.Bool
}

// read returns errReplaced if the name now belongs to another generation.
func (d *durable) read(ctx context.Context, a *api) (state *consumerState, err error) {
	if err := a.request(ctx, "CONSUMER.INFO."+a.stream+"."+d.name, "", &state); err != nil {
		return nil, err
	}
	if d.generation != "" && d.generation != state.generation() {
		return nil, errReplaced
	}
	return state, nil
}

// find returns nil if the consumer doesn't exist.
func (d *durable) find(ctx context.Context, a *api) (*consumerState, error) {
	state, err := d.read(ctx, a)
	if hasCode(err, jetstream.JSErrCodeConsumerNotFound) {
		return nil, nil
	}
	return state, err
}

// update stores the fields that edit returns, and removes those that are nil.
func (d *durable) update(ctx context.Context, a *api, edit func(*consumerState) configFields) error {
	d.updating.Lock()
	defer d.updating.Unlock()
	state, err := d.read(ctx, a)
	if err != nil {
		return err
	}
	edited := edit(state)
	if edited == nil {
		return nil
	}
	var config configFields
	decoder := json.NewDecoder(bytes.NewReader(state.configJSON))
	decoder.UseNumber()
	if err := decoder.Decode(&config); err != nil {
		return err
	}
	maps.Copy(config, edited)
	maps.DeleteFunc(config, func(_ string, value any) bool { return value == nil })
	_, err = d.write(ctx, a, config, "update")
	return err
}

// note leaves a note in the metadata. It returns false without the permission.
func (d *durable) note(ctx context.Context, a *api, name string, compose func(*consumerState) string) (bool, error) {
	if d.rejectsNotes.Load() {
		return false, nil
	}
	err := d.update(ctx, a, func(state *consumerState) configFields {
		metadata, text := state.config.Metadata, compose(state)
		if metadata == nil || metadata[name] == text { // without metadata, the consumer isn't a worker's
			return nil
		}
		metadata[name] = text
		return configFields{"metadata": metadata}
	})
	if errors.Is(err, ErrPermissionDenied) { // with partitions, users may revoke it after the first start
		d.rejectsNotes.Store(true)
		return false, nil
	}
	return true, err
}

// write takes the action "create" or "update".
func (d *durable) write(ctx context.Context, a *api, config configFields, action string) (state *consumerState, err error) {
	verb := "CONSUMER.CREATE." + a.stream + "." + d.name
	if subject, _ := config["filter_subject"].(string); subject != "" {
		verb += "." + subject
	}
	err = a.request(ctx, verb, map[string]any{"stream_name": a.stream, "config": config, "action": action}, &state)
	switch {
	case hasCode(err, jetstream.JSErrCodeConsumerExists), hasCode(err, jetstream.JSErrCodeConsumerDoesNotExist):
		return nil, unavailable("the consumer has just been created or deleted")
	case hasCode(err, windowTooLarge):
		return nil, fmt.Errorf("%w: set Window to that limit", err)
	}
	return state, err
}

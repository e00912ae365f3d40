// Sets up the durable consumers that a worker's replicas share, and keeps them suitable.
//
// The first consumer has the worker's name, and its configuration fixes the start and the partitions
// for all replicas. A worker with partitions always starts after the last event that was published
// with other partitions. Once such an event lies after its start, it may miss changes, and has to end.
// A worker without partitions ends if an event since its creation was outside of its subject filter.
//
// A replica rejoins, with a new group, after `mnc workers` has asked it to leave, or if its consumers
// are gone. It then creates consumers only in a stream that is all new to it.

package mnc

import (
	"cmp"
	"context"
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

// resizePause outlasts the pulls that were sent before a consumer got its pin, which ignore the pin.
const resizePause = 2 * time.Second

// A replica that rejoins looks this often for a missing consumer: a restart can hide it.
const maxAbsencesAtJoin = 5

// orderNote tells `mnc workers repartition` which partitions the replicas accept.
const orderNote = "mnc.order"

// lostNote is a time that mnc writes when it restores a worker whose backlog was lost with the stream.
const lostNote = "mnc.lost"

var errUnpublished = errors.New("the collection has neither a marker nor an event")

// description is what was last read about a worker's stream and its collections.
type description struct {
	stream *streamState
	*markers
}

type markers struct {
	readAt       time.Time
	readAtSeq    int64
	keyed        []*publication          // those that have or had partitions by a field
	publications map[string]*publication // of the collections that the worker names, if they have markers
	lookedUp     sync.Map                // the *publication of other collections, which may be nil
}

// group stands for a worker's consumers. After join, only the description and lastLook change, so
// the group needs no lock.
type group struct {
	options        *workerOptions
	startSeq       uint64 // 0 for a start from now, until the stream has answered
	preexistingSeq int64  // the stream's end when the worker was created; what was removed before is not a loss
	ackWait        time.Duration
	// An unpartitioned worker has one partition, whose pattern lists its filters with spaces.
	partitions        partitions
	consumers         []*durable
	description       atomic.Pointer[description]
	partitionsWarning sync.Once
	keyWarning        sync.Once

	lastLook               *look  // at the stream that had the worker's consumers, or else that the replica found first
	restoredIn             string // as in the first consumer, when the replica last joined it
	streamLoss             string // what the replica has to report about a lost stream after joining; empty if nothing
	isRejoining, hasWaited bool
	absences               int
}

func newGroup(options *workerOptions) *group {
	g := &group{options: options, ackWait: options.AckWait}
	if !options.FromNow {
		g.startSeq = max(options.StartSequence, 1)
	}
	return g
}

// successor returns the group with which the replica rejoins.
func (g *group) successor() *group {
	return &group{
		options: g.options, ackWait: g.options.AckWait, isRejoining: true,
		lastLook: g.lastLook, restoredIn: g.restoredIn,
	}
}

func (g *group) kinship() kinship { return g.lastLook.compare(g.stream()) }

func (g *group) newAPI() *api {
	return &api{js: g.options.JetStream, stream: g.options.Stream, isStreamKnown: true}
}

// retry runs an action, and repeats it for as long as NATS is unavailable.
func (g *group) retry(ctx context.Context, action func(context.Context, *api) error) error {
	a := g.newAPI()
	return persist(ctx, a, func(ctx context.Context) error { return action(ctx, a) })
}

func (g *group) stream() *streamState { return g.description.Load().stream }

func (g *group) allEvents() string { return g.options.Stream + ".>" }

// interval says how often to look at the stream and the consumers while nothing happens.
func (g *group) interval() time.Duration { return min(quietInterval, g.stream().maxAge()/5) }

// publicationOf returns nil for a collection without a marker.
func (g *group) publicationOf(ctx context.Context, collection string) (found *publication, err error) {
	known := g.description.Load()
	if g.options.selection.isSingle || !known.stream.keepsReadMessages() {
		return known.publications[collection], nil
	}
	if earlier, isKnown := known.lookedUp.Load(collection); isKnown {
		return earlier.(*publication), nil
	}
	err = g.retry(ctx, func(ctx context.Context, a *api) (err error) {
		found, err = a.findPublication(ctx, toName(collection))
		return err
	})
	if err == nil {
		known.lookedUp.Store(collection, found)
	}
	return found, err
}

// publication returns nil unless the worker has a single collection, with a marker.
func (g *group) publication() *publication {
	return g.description.Load().publications[g.options.selection.text]
}

// admits returns false if an event, or one since the start, has other partitions or subjects.
func (g *group) admits(event *message) bool {
	if g.partitions.count > 1 {
		return seqIn(event, "Mnc-Other-Partitions") < g.startSeq && g.partitions.fit(event)
	}
	if othersSeq := seqIn(event, "Mnc-Other-Subjects"); int64(othersSeq) <= g.preexistingSeq || othersSeq < g.startSeq {
		return true
	}
	// `mnc workers repartition` can't read again what a stream removes after its delivery.
	return g.partitions.pattern == g.allEvents() || !g.stream().keepsReadMessages()
}

// seqIn returns the sequence number in an event's header, or 0.
func seqIn(event *message, header string) (seq uint64) {
	if text := event.header(header); text != "" {
		seq, _ = strconv.ParseUint(text, 10, 64)
	}
	return seq
}

// lacksKey says whether an event could be overtaken, because it has another order key or none.
func (g *group) lacksKey(event *message) bool {
	return g.options.Concurrency > 1 && slices.ContainsFunc(g.description.Load().keyed, func(p *publication) bool {
		field := cmp.Or(p.partitions.field, g.lostKey(p))
		isOther := field != "" && field != event.header("Mnc-Key-Field")
		return isOther && (covers(p.subject, event.Subject()) || g.isFormer(event.Subject()))
	})
}

// isFormer says whether a subject predates the present ones, and so may be of any of the collections.
func (g *group) isFormer(subject string) bool {
	filters := strings.Fields(strings.Replace(g.partitions.pattern, "{partition}", "*", 1))
	return !slices.ContainsFunc(filters, func(filter string) bool { return covers(filter, subject) })
}

// lostKey returns the field by which this worker ordered, if the subject no longer has any.
func (g *group) lostKey(known *publication) string {
	if known.partitions.field != "" || g.startSeq > known.history.keyedUntilSeq {
		return ""
	}
	return known.history.keyedField
}

// ends returns how far an idle consumer has got, and the last event that it must have delivered. A
// marker can be older than the stream's state, so only the marker applies if there is one.
func (g *group) ends() (endSeq, eventSeq int64) {
	known := g.description.Load()
	if g.partitions.count == 1 {
		for _, each := range known.publications {
			eventSeq = max(eventSeq, each.link.previous)
		}
	}
	if eventSeq > 0 && known.stream.hasMarkers() {
		return eventSeq, eventSeq
	}
	return known.stream.State.LastSeq, eventSeq
}

func (g *group) order() string {
	if g.options.OrderBy != nil {
		return "custom"
	}
	return "subject"
}

// asPermitted spells out the > in a partition's filter if the manual's permission has a * for each token.
func (g *group) asPermitted(filter string) string {
	known := g.publication()
	head, isShortened := strings.CutSuffix(filter, ".>")
	if g.partitions.count == 1 || known == nil || !isShortened || strings.HasSuffix(known.subject, ">") {
		return filter
	}
	return head + strings.Repeat(".*", max(strings.Count(known.subject, ".")-strings.Count(head, "."), 1))
}

// findStream fails if the stream is missing, unless the worker is to wait for it.
func (g *group) findStream(ctx context.Context) error {
	a := g.newAPI()
	a.isStreamKnown = g.isRejoining
	err := persist(ctx, a, func(ctx context.Context) error { return g.describe(ctx, a) })
	if err != jetstream.ErrStreamNotFound || !g.options.WaitForStream {
		return err
	}
	g.startSeq = max(g.startSeq, 1) // all that a later stream has is new
	return g.retry(ctx, g.describe)
}

func (g *group) describe(ctx context.Context, a *api) error {
	state, err := a.streamState(ctx, "")
	if err != nil {
		return err
	}
	a.isStreamKnown = true
	if g.lastLook == nil {
		g.lastLook = lookAt(state)
	}
	if g.startSeq == 0 {
		g.startSeq = uint64(state.State.LastSeq) + 1
	}
	found, err := g.readMarkers(ctx, a, state)
	if err == nil {
		g.description.Store(&description{state, found})
	}
	return err
}

func (g *group) readMarkers(ctx context.Context, a *api, state *streamState) (*markers, error) {
	read := &markers{publications: map[string]*publication{}, readAtSeq: state.State.LastSeq}
	if state.keepsReadMessages() { // in a work queue, reading a marker would remove it
		for _, name := range g.options.selection.names {
			found, err := a.findPublication(ctx, toName(name))
			if err != nil {
				return nil, err
			}
			if found != nil {
				read.publications[name] = found
			}
			if found != nil && cmp.Or(found.partitions.field, found.history.keyedField) != "" {
				read.keyed = append(read.keyed, found)
			}
		}
	}
	read.readAt = time.Now()
	return read, nil
}

// join waits for the collection, creates the consumers that don't exist, and returns them all.
func (g *group) join(ctx context.Context) (states []*consumerState, err error) {
	try := func(ctx context.Context, a *api) (err error) {
		states, err = g.tryJoin(ctx, a)
		return err
	}
	selection := g.options.selection
	if err = g.retry(ctx, try); err == errUnpublished {
		warnOfUnpublished(g.options.Stream, selection.text)
	}
	for err == errUnpublished { // nothing announces the collection
		if err = g.retryAfter(ctx, time.Second, g.describe); err == nil {
			err = g.retry(ctx, try)
		}
	}
	if err != nil {
		return nil, err
	}
	g.streamLoss = g.describeStreamLoss(states)
	g.restoredIn = states[0].restoredIn()
	g.lastLook = lookAt(g.stream())
	for number, state := range states {
		g.consumers[number].generation = state.generation()
	}
	if states[0].config.InactiveThreshold > 0 {
		warnf("NATS deletes the progress of the worker %s while no replica runs: remove "+
			"inactive_threshold from its consumers and from the stream's consumer_limits", g.options.Name)
	}
	for _, name := range selection.names {
		if !selection.isSingle && g.stream().hasMarkers() && g.description.Load().publications[name] == nil {
			warnOfUnpublished(g.options.Stream, name)
		}
	}
	return states, nil
}

func (g *group) describeStreamLoss(states []*consumerState) string {
	since := states[0].config.Metadata[lostNote]
	// A replica reports before its first pull, so after a delivery, the loss is known.
	hasDelivered := slices.ContainsFunc(states, func(state *consumerState) bool { return state.consumerSeq > 0 })
	if since != "" && !hasDelivered {
		return "the stream was recreated, and the unhandled changes since " + since + " are gone"
	}
	if g.isRejoining && g.isInNewStream(states[0]) {
		return "the stream was recreated, so it is read from its start"
	}
	return ""
}

// isInNewStream says whether a stream without the former one's messages has replaced that stream.
//
// The kinship alone can miss that. A replica that is busy or frozen during the replacement gets its
// next delivery from the restored consumer, and counts it as a look at the former stream. The new
// stream then looks like a copy, but mnc restores no consumer in a copy.
func (g *group) isInNewStream(first *consumerState) bool {
	isNewlyRestored := first.restoredIn() > g.restoredIn // such times sort as text
	return isNewlyRestored || g.kinship() == newStream
}

func (g *group) retryAfter(ctx context.Context, pause time.Duration, action func(context.Context, *api) error) error {
	if err := sleep(ctx, pause); err != nil {
		return err
	}
	return g.retry(ctx, action)
}

func (g *group) newDurable(number int) *durable {
	if number == 0 {
		return &durable{name: g.options.Name}
	}
	return &durable{name: g.options.Name + "-" + strconv.Itoa(number)}
}

func (g *group) tryJoin(ctx context.Context, a *api) ([]*consumerState, error) {
	if g.options.Window > 1 && !g.stream().hasPinning() {
		return nil, errors.New("Concurrency, BatchSize and Window need nats-server 2.11 or newer: " +
			"upgrade the server, or remove these options")
	}
	first, err := g.newDurable(0).find(ctx, a)
	if first == nil && err == nil {
		first, err = g.createFirst(ctx, a)
	}
	if err == nil {
		err = g.waitForCommand(first)
	}
	if err == nil && g.hasWaited {
		err = g.describe(ctx, a)
	}
	if err != nil {
		return nil, err
	}
	noted := first.config.Metadata
	count, _ := strconv.Atoi(noted["mnc.count"]) // joinPartition rejects a foreign consumer
	g.partitions = partitions{noted["mnc.filter"], max(count, 1), noted["mnc.field"]}
	if err := g.checkFit(noted); err != nil {
		return nil, err
	}
	if g.preexistingSeq, err = strconv.ParseInt(noted["mnc.floor"], 10, 64); err != nil && first.consumerSeq == 0 {
		g.preexistingSeq = g.stream().State.LastSeq
	}
	g.startSeq, g.ackWait = max(first.config.OptStartSeq, 1), first.config.AckWait
	if err := g.passRemovedEvents(ctx, a); err != nil {
		return nil, err
	}
	g.consumers = make([]*durable, g.partitions.count)
	states := make([]*consumerState, g.partitions.count)
	for number := range states {
		g.consumers[number] = g.newDurable(number)
		if states[number], err = g.joinPartition(ctx, a, number, first); err != nil {
			return nil, err
		}
	}
	if err = g.checkSubjects(ctx, a); err == nil {
		_, err = g.consumers[0].note(ctx, a, orderNote, func(*consumerState) string { return g.order() })
	}
	return states, err
}

// passRemovedEvents moves the start past other partitions from before the worker, if their events are gone.
func (g *group) passRemovedEvents(ctx context.Context, a *api) error {
	known := g.publication()
	if known == nil {
		return nil
	}
	othersSeq := known.history.othersUntilSeq
	if othersSeq < g.startSeq || int64(othersSeq) > g.preexistingSeq {
		return nil
	}
	first, err := a.firstAfter(ctx, known.subject, int64(g.startSeq)-1)
	if err == nil && (first == nil || first.seq > int64(othersSeq)) {
		g.startSeq = othersSeq + 1
	}
	return err
}

// waitForCommand returns a transient error while only `mnc workers` or a deploy can let this replica work.
func (g *group) waitForCommand(state *consumerState) error {
	name, text, noted := g.options.Name, g.options.selection.text, state.config.Metadata["mnc.collection"]
	// Lists without a common entry suggest two services that have chosen the same name.
	isOwn := func(entry string) bool { return slices.Contains(g.options.Collections, entry) }
	isRelated := g.isRejoining || slices.ContainsFunc(strings.Split(noted, ","), isOwn)
	var problem string
	switch {
	case state.isRestarting:
		problem = "waits for `mnc workers`: if that command was interrupted, repeat it"
	case noted != text && isRelated && state.config.Metadata["mnc.worker"] == name:
		problem = fmt.Sprintf("reads %s, so this replica stands by: deploy that list, or run "+
			"`mnc workers set-collections %s '%s'`", noted, name, text)
	default:
		return nil
	}
	g.hasWaited = true
	g.lastLook.extend(state.now)
	return unavailable("the worker " + name + " " + problem)
}

// checkNotDeleted fails unless this replica may create a consumer that is missing.
func (g *group) checkNotDeleted(name string) error {
	var problem string
	switch {
	case g.kinship() == copiedStream && (g.isRejoining || g.hasWaited):
		problem = fmt.Sprintf("the stream was replaced by a backup or a mirror that lacks the consumer %s: "+
			"start the worker again, and run `mnc workers restart %s --from TIME` with the time up to which "+
			"it had handled the changes", name, g.options.Name)
	case g.kinship() == sameStream && g.isRejoining:
		problem = "the consumer " + name + " was deleted"
	default:
		return nil
	}
	if g.absences++; g.absences < maxAbsencesAtJoin {
		return unavailable(problem)
	}
	return workLost(problem)
}

// checkFit fails if an operator has to adapt the worker to these options.
func (g *group) checkFit(noted map[string]string) error {
	name, text, problem := g.options.Name, g.options.selection.text, ""
	switch {
	case noted["mnc.worker"] == name && noted["mnc.collection"] != text:
		problem = "exists for another collection or list, " + noted["mnc.collection"]
	case g.partitions.count > 1 && g.options.OrderBy != nil:
		problem = "has partitions, across which OrderBy can't keep an order"
		if field := g.partitions.field; field != "" {
			problem = "orders by the field " + field + ", so remove OrderBy; that option can't be used while it has partitions"
		}
	default:
		return nil
	}
	return fmt.Errorf("the worker %s %s: to change that and keep its backlog, run "+
		"`mnc workers set-collections %[1]s '%[3]s'`", name, problem, text)
}

// createFirst returns errUnpublished if the collection's subjects are still unknown.
func (g *group) createFirst(ctx context.Context, a *api) (*consumerState, error) {
	second, err := g.newDurable(1).find(ctx, a)
	if err != nil {
		return nil, err
	}
	if second != nil && second.config.Metadata["mnc.worker"] == g.options.Name {
		if first, err := g.newDurable(0).find(ctx, a); first != nil || err != nil {
			return first, err // another replica was faster
		}
		if err := g.waitForCommand(second); err != nil {
			return nil, err
		}
		problem := fmt.Sprintf("the consumer %s was deleted, but not %[1]s-1 and those of the other partitions, so only "+
			"a part of the changes would be handled again: delete all of the worker's consumers, or repeat an "+
			"interrupted `mnc workers` command", g.options.Name)
		if g.isRejoining {
			return nil, unavailable(problem)
		}
		return nil, errors.New(problem)
	}
	if g.isRejoining || g.hasWaited {
		if err := g.describe(ctx, a); err != nil {
			return nil, err
		}
	}
	if err := g.checkNotDeleted(g.options.Name); err != nil {
		return nil, err
	}
	if g.kinship() == newStream {
		g.startSeq = 1 // also for a replica that was still waiting to join
	}
	if g.preexistingSeq = g.stream().State.LastSeq; g.startSeq > uint64(g.preexistingSeq)+1 {
		return nil, fmt.Errorf("the start is beyond the stream's last sequence %d", g.preexistingSeq)
	}
	if err := g.passRemovedEvents(ctx, a); err != nil {
		return nil, err
	}
	if g.partitions, err = g.choosePartitions(ctx, a); err != nil {
		return nil, err
	}
	return g.create(ctx, a, 0)
}

// joinPartition creates a consumer, or checks the existing one.
func (g *group) joinPartition(ctx context.Context, a *api, number int, first *consumerState) (*consumerState, error) {
	consumer := g.consumers[number]
	state, err := consumer.find(ctx, a)
	if state == nil && err == nil {
		if err := g.checkNotDeleted(consumer.name); err != nil {
			return nil, err
		}
		if state, err = g.create(ctx, a, number); err == nil && first.consumerSeq > 0 {
			warnf("the consumer %s was deleted: its partition starts over", consumer.name)
		}
	}
	if err == nil {
		err = g.waitForCommand(state)
	}
	if err != nil {
		return nil, err
	}
	isOurs := (state.isPinned() || state.config.MaxAckPending == 1) && state.config.MaxDeliver <= 0
	for key, value := range g.identity() {
		isOurs = isOurs && state.config.Metadata[key] == value
	}
	if !isOurs {
		return nil, fmt.Errorf("the consumer %s exists for another collection or with other settings: "+
			"give the worker another name, or delete that consumer", consumer.name)
	}
	return state, nil
}

// choosePartitions returns the partitions for new consumers, or errUnpublished.
func (g *group) choosePartitions(ctx context.Context, a *api) (partitions, error) {
	selection, publications := g.options.selection, g.description.Load().publications
	var defaults, subjects []string
	for _, name := range selection.names {
		defaults = append(defaults, a.stream+"."+toName(name)+".>")
		if known := publications[name]; known != nil {
			subjects = append(subjects, known.subject)
		}
	}
	switch isQueue, known := !g.stream().keepsReadMessages(), publications[selection.text]; {
	case isQueue && selection.hasGlobs:
		return partitions{}, errors.New("in a work queue, a glob would take others' changes: list the names")
	case isQueue:
		return partitions{pattern: strings.Join(defaults, " "), count: 1}, nil
	case !selection.isSingle:
		if selection.hasGlobs || len(subjects) < len(defaults) {
			return partitions{pattern: g.allEvents(), count: 1}, nil
		}
	case known == nil:
		if events, err := a.sample(ctx, defaults[0], 1); len(events) == 0 {
			return partitions{}, cmp.Or(err, errUnpublished)
		}
		return partitions{pattern: defaults[0], count: 1}, nil
	case known.partitions.count > 0 && g.options.OrderBy == nil && g.startSeq > known.history.othersUntilSeq:
		if fit, err := a.unrecordedEventsFit(ctx, known, g.startSeq); fit || err != nil {
			return known.partitions, err
		}
	}
	widest := filtered(subjects, func(subject string) bool {
		return !slices.ContainsFunc(subjects, func(by string) bool { return by != subject && covers(by, subject) })
	})
	slices.Sort(widest)
	return partitions{pattern: strings.Join(slices.Compact(widest), " "), count: 1}, nil
}

func (g *group) identity() map[string]string {
	identity := map[string]string{
		"mnc.worker": g.options.Name, "mnc.collection": g.options.selection.text,
		"mnc.filter": g.partitions.pattern, "mnc.count": strconv.Itoa(g.partitions.count),
	}
	if g.partitions.field != "" {
		identity["mnc.field"] = g.partitions.field
	}
	return identity
}

func (g *group) create(ctx context.Context, a *api, number int) (*consumerState, error) {
	consumer, metadata := g.newDurable(number), g.identity()
	metadata["mnc.floor"], metadata[orderNote] = strconv.FormatInt(g.preexistingSeq, 10), g.order()
	config := configFields{
		"durable_name": consumer.name, "ack_policy": "explicit", "ack_wait": g.ackWait,
		"max_ack_pending": g.options.Window, "metadata": metadata,
	}
	if g.options.Window > 1 {
		maps.Copy(config, withPin)
	}
	if g.startSeq != 1 {
		config["deliver_policy"], config["opt_start_seq"] = "by_start_sequence", g.startSeq
	}
	switch filters := strings.Fields(g.partitions.pattern); {
	case g.partitions.count > 1:
		config["filter_subjects"] = []string{g.partitions.filter(number), g.partitions.drops()}
	case len(filters) > 1:
		config["filter_subjects"] = filters
	default:
		config["filter_subject"] = g.partitions.pattern
	}
	return consumer.write(ctx, a, config, "create")
}

// watch applies this replica's window. It returns ErrChangesLost once the subjects have changed.
func (g *group) watch(ctx context.Context) error {
	for {
		if err := g.retry(ctx, g.resize); err != nil {
			return err
		}
		if err := g.retryAfter(ctx, g.interval(), g.refresh); err != nil {
			return err
		}
		if err := g.retry(ctx, g.confirmStream); err != nil {
			return err
		}
		if err := g.retry(ctx, g.checkSubjects); err != nil {
			return err
		}
	}
}

// confirmStream never succeeds in a recreated stream.
func (g *group) confirmStream(ctx context.Context, a *api) error {
	_, err := g.consumers[0].read(ctx, a)
	if err == nil {
		g.lastLook = lookAt(g.stream())
	}
	return err
}

// refresh works like describe, but spares a cluster's Raft log. If settings seem to differ, only the
// stream's leader can say whether they have really changed.
func (g *group) refresh(ctx context.Context, a *api) error {
	if g.stream().Cluster.Name == "" {
		return g.describe(ctx, a)
	}
	state, err := a.streamState(ctx, "")
	if err != nil {
		return err
	}
	known := g.description.Load().markers
	if time.Since(known.readAt) >= g.interval()*3/2 && state.State.LastSeq != known.readAtSeq {
		a.isGlancing = true
		found, err := g.readMarkers(ctx, a, state)
		if a.isGlancing = false; err != nil {
			return err
		}
		if !maps.EqualFunc(found.publications, known.publications, (*publication).hasSettingsOf) {
			return g.describe(ctx, a)
		}
		known = found
	}
	g.description.Store(&description{state, known})
	return nil
}

func (g *group) resize(ctx context.Context, a *api) error {
	for range 2 { // the pin and the size
		wasPinned, isSettled := map[*durable]bool{}, true
		for _, consumer := range g.consumers {
			state, err := consumer.read(ctx, a)
			if err != nil {
				return err
			}
			wasPinned[consumer] = state.isPinned()
			isSettled = isSettled && state.stepTowards(g.options.Window) == nil
		}
		if isSettled {
			return nil
		}
		if err := sleep(ctx, resizePause); err != nil { // another replica may just have taken the last step
			return err
		}
		for _, consumer := range g.consumers {
			err := consumer.update(ctx, a, func(now *consumerState) configFields {
				if now.isPinned() != wasPinned[consumer] {
					return nil
				}
				return now.stepTowards(g.options.Window)
			})
			if err != nil {
				return err
			}
		}
	}
	return nil
}

func (g *group) checkSubjects(ctx context.Context, a *api) error {
	for _, known := range g.description.Load().publications {
		var isSame bool
		switch own := g.partitions; {
		case own.count == 1:
			includes := func(filter string) bool { return !g.options.selection.isSingle && covers(filter, known.subject) }
			isSame = own.pattern == known.subject || slices.ContainsFunc(strings.Fields(own.pattern), includes)
			if known.partitions.count > 1 {
				g.partitionsWarning.Do(func() { g.warnOfUnusedPartitions(known) })
			}
			g.warnOfLostKey(known)
		case known.partitions.count > 0 || known.history.exists:
			isSame = known.partitions == own && g.startSeq > known.history.othersUntilSeq
		default:
			var err error
			if isSame, err = a.latestEventsFit(ctx, known, own, g.startSeq); err != nil {
				return err
			}
		}
		if !isSame {
			return g.subjectsChanged()
		}
	}
	return nil
}

func (g *group) warnOfUnusedPartitions(known *publication) {
	if known.partitions.field != "" && g.options.selection.isSingle {
		warnf("only one replica of the worker %s works at a time, because it doesn't use the present "+
			"partitions: see docs/partitions.md#when-a-worker-ignores-partitions", g.options.Name)
	} else if g.options.changesAtOnce() == 1 {
		warnf("the worker %s handles one change at a time, because it started before the present "+
			"partitions or has several collections: set Concurrency", g.options.Name)
	}
}

func (g *group) warnOfLostKey(known *publication) {
	if field := g.lostKey(known); field != "" && g.options.Concurrency > 1 && g.options.OrderBy == nil {
		g.keyWarning.Do(func() {
			warnf("the worker %s handles one message at a time, because NATS_SUBJECT no longer has its order "+
				"key %s: see docs/partitions.md#when-the-key-leaves-the-subject", g.options.Name, field)
		})
	}
}

func (g *group) subjectsChanged() error {
	return workLost("NATS_SUBJECT has changed, so the worker " + g.options.Name +
		" misses changes until you run `mnc workers repartition` and start it again")
}

// sample returns the headers of the first events from seq on.
func (a *api) sample(ctx context.Context, subject string, seq uint64) ([]*message, error) {
	state, err := a.streamState(ctx, "")
	if err != nil {
		return nil, err
	}
	consumer, err := a.createConsumer(ctx, subject, state.Cluster.Leader, headersFrom(seq))
	if err != nil {
		return nil, err
	}
	defer a.release(consumer)
	if consumer.pending == 0 {
		return nil, nil
	}
	return consumer.pull(ctx, pullWait, pullMessages)
}

// firstAfter returns the headers of the first event after seq, or nil.
func (a *api) firstAfter(ctx context.Context, subject string, seq int64) (*message, error) {
	state, err := a.streamState(ctx, "")
	if err != nil {
		return nil, err
	}
	return a.find(ctx, subject, state, headersFrom(uint64(seq)+1))
}

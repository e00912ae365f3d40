// Decides which collections and operations a worker handles. No I/O.

package mnc

import (
	"cmp"
	"fmt"
	"maps"
	"regexp"
	"slices"
	"strings"
)

var knownOperations = slices.Concat(documentOperations, slices.Sorted(maps.Keys(collectionActions)), []string{
	"create", "createIndexes", "dropIndexes", "modify", "invalidate",
	"shardCollection", "reshardCollection", "refineCollectionShardKey",
})

func checkOperation(operation string) error {
	if slices.Contains(knownOperations, operation) {
		return nil
	}
	return fmt.Errorf("%q is not an operation: use %s", operation, strings.Join(knownOperations, ", "))
}

// selection has names, globs and exclusions as in MONGO_WATCH_COLLECTIONS. It never changes.
type selection struct {
	text               string   // all entries, as in the consumers' metadata
	names              []string // the entries that are neither globs nor exclusions
	hasGlobs, isSingle bool
	included, excluded []glob
	operations         []string
}

func newSelection(collections, operations []string) (*selection, error) {
	entries := slices.Compact(slices.Sorted(slices.Values(collections)))
	s := &selection{text: strings.Join(entries, ","), operations: slices.Clone(operations)}
	for _, entry := range entries {
		if rest, isExclusion := strings.CutPrefix(entry, "!"); isExclusion {
			s.excluded = append(s.excluded, newGlob(rest))
			continue
		}
		s.included = append(s.included, newGlob(entry))
		if !strings.ContainsAny(entry, "*?") {
			s.names = append(s.names, entry)
		}
	}
	s.hasGlobs = len(s.names) < len(entries)
	s.isSingle = len(entries) == 1 && !s.hasGlobs
	if len(s.included) == 0 {
		return nil, fmt.Errorf("%s only excludes collections: add a glob, such as *", s.text)
	}
	for _, operation := range operations {
		if err := checkOperation(operation); err != nil {
			return nil, err
		}
	}
	return s, nil
}

// hasOperation is also true if the operation is unknown, so that nothing is skipped silently.
func (s *selection) hasOperation(operation string) bool {
	return len(s.operations) == 0 || operation == "" || slices.Contains(s.operations, operation)
}

// collectionOf returns the name of a change's collection, or "" if that isn't selected.
func (s *selection) collectionOf(change *Change) string {
	if s.isSingle {
		return s.text
	}
	subject := change.Message.Subject()
	collection := cmp.Or(change.Collection, unescape(secondToken(subject)))
	fullName := change.Database + "." + collection
	// A subject names the database unless it is the default one, but always for a dotted name.
	isDefault := !slices.Contains(strings.Split(subject, "."), toName(fullName))
	if s.has(change.Database, collection, isDefault) || (strings.Contains(collection, ".") && s.has(change.Database, collection, true)) {
		return fullName
	}
	return ""
}

func (s *selection) has(database, collection string, isDefaultDatabase bool) bool {
	matches := func(g glob) bool {
		if g.database == nil {
			return isDefaultDatabase && g.collection.MatchString(collection)
		}
		return g.database.MatchString(database) && g.collection.MatchString(collection)
	}
	return slices.ContainsFunc(s.included, matches) && !slices.ContainsFunc(s.excluded, matches)
}

// glob has no database if it applies to the default one.
type glob struct{ database, collection *regexp.Regexp }

func newGlob(entry string) glob {
	wildcards := strings.NewReplacer(`\*`, ".*", `\?`, ".")
	compile := func(text string) *regexp.Regexp {
		quoted := regexp.QuoteMeta(strings.ToValidUTF8(text, "\uFFFD"))
		return regexp.MustCompile("(?s)^" + wildcards.Replace(quoted) + "$")
	}
	if database, collection, hasDatabase := strings.Cut(entry, "."); hasDatabase {
		return glob{compile(database), compile(collection)}
	}
	return glob{collection: compile(entry)}
}

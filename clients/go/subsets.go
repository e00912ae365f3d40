// Decides which events belong to a filter for some of a collection's documents. Pure.
//
// A filter such as cs.acme.orders.> selects a tenant, a partition or one document. Drops, renames
// and snapshot boundaries concern all documents, and have k:null in place of any such token.

package mnc

import (
	"slices"
	"strings"
)

const (
	nullToken = "k:null"
	nullAsKey = "k=3Anull" // the id of those events if the collection has a key-value bucket

	skipIfHeader = "Mnc-Skip-If"
)

// isRedundant says whether a message is one tenant's view of a write, and the filter subject isn't
// that tenant's. skipIf is the message's skipIfHeader.
//
// A change of tenant is stored as a delete for the old tenant, a write for the new one, and then
// the original write. A reader of all tenants needs only the last.
func isRedundant(skipIf, subject string) bool {
	return skipIf != "" && covers(subject, skipIf)
}

// collectionEventFilters returns filters for the collection's events, or none unless subject selects
// documents.
//
// events is the marker's filter, with * for each variable token. It doesn't say which of them is the
// operation, so a token such as update selects documents only with isSubset.
func collectionEventFilters(events, subject string, isSubset bool) (filters []string) {
	pattern, tokens := strings.Split(events, "."), strings.Split(subject, ".")
	if last := len(tokens) - 1; tokens[last] == ">" {
		tokens = append(tokens[:last], slices.Repeat([]string{"*"}, max(len(pattern)-last, 1))...)
	}
	if len(tokens) != len(pattern) {
		return nil
	}
	var narrowed, places []int
	for at, token := range tokens {
		switch {
		case token == "*" || token == pattern[at]:
		case pattern[at] != "*":
			return nil // the marker is from another NATS_SUBJECT
		case token != nullToken && token != nullAsKey:
			narrowed = append(narrowed, at)
			if !slices.Contains(documentOperations, token) && collectionActions[token] == "" {
				places = append(places, at)
			}
		}
	}
	if places == nil && isSubset {
		places = narrowed
	}
	if places == nil {
		return nil
	}
	for _, idPlace := range append([]int{-1}, places...) {
		for _, at := range places {
			if pattern[at] = nullToken; at == idPlace {
				pattern[at] = nullAsKey
			}
		}
		filters = append(filters, trailingWildcards.ReplaceAllString(strings.Join(pattern, "."), ".>"))
	}
	return filters
}

// isOfOtherDocument says whether m is about a document outside of subject. The filters for the
// collection's events also match the documents that lack the field, such as those without a tenant.
func isOfOtherDocument(m *message, subject string) bool {
	if subject == "" || covers(subject, m.Subject()) {
		return false
	}
	operation := operationOf(m, parseObject(m.Data()))
	return operation == "" || slices.Contains(documentOperations, operation)
}

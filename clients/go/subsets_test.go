package mnc

import (
	"slices"
	"testing"
)

func TestOnlyAReaderOfAllTenantsSkipsTheirViews(t *testing.T) {
	type vector struct {
		Headers     map[string]string
		Subject     string
		IsRedundant bool
	}
	for _, it := range readVectors[vector](t, "views") {
		if got := isRedundant(it.Headers[skipIfHeader], it.Subject); got != it.IsRedundant {
			t.Errorf("%v is redundant for %s: %v", it.Headers, it.Subject, got)
		}
	}
}

func TestAFollowerOfSomeDocumentsFindsTheirDrops(t *testing.T) {
	type vector struct {
		Events, Subject string
		IsSubset        bool
		Filters         []string
	}
	for _, it := range readVectors[vector](t, "subsets") {
		if got := collectionEventFilters(it.Events, it.Subject, it.IsSubset); !slices.Equal(got, it.Filters) {
			t.Errorf("%s has the filters %v instead of %v", it.Subject, got, it.Filters)
		}
	}
}

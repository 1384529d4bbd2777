package store

import (
	"fmt"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/router/common/model"
)

// After `dlq requeue`, a subscriber of the dead-letter queue was once told "cause-13".
func TestGapAnnotationNamesEveryCause(t *testing.T) {
	annotation := func(c model.Cause) string {
		g := GapReport{Messages: 2, Total: 5, Ranges: []model.GapRange{{From: 1, Through: 2, Messages: 2, Cause: c}}}
		g.Causes[c] = 2
		return fmt.Sprint(g.Annotation())
	}
	want := "[{messages 2} {total 5} {address } {shard 0} {causes [{requeued 2}]} " +
		"{ranges [[{from 1} {through 2} {messages 2} {cause requeued}]]}]"
	if got := annotation(model.CauseRequeued); got != want {
		t.Errorf("got %s, want %s", got, want)
	}
	for c := model.Cause(1); c < model.NumCauses; c++ {
		if got := annotation(c); strings.Contains(got, "cause-") || strings.Contains(got, "{cause }") {
			t.Errorf("cause %d has no name: %s", c, got)
		}
	}
}

func TestGapAnnotationMarksUpperBounds(t *testing.T) {
	// These are the causes that reference/amqp.md names.
	marked := []string{"limit-in-flight", "operator", "seek", "partitioned", "upstream", "far-upstream", "replaced"}
	for cause := model.Cause(1); cause < model.NumCauses; cause++ {
		var g GapReport
		g.Causes[cause] = 1
		g.Causes[model.CauseDisk] = 1 // an exact count in the same gap must not remove the mark

		got := strings.Contains(fmt.Sprint(g.Annotation()), "{upper-bound true}")
		if want := slices.Contains(marked, cause.String()); got != want {
			t.Errorf("%s: upper-bound is %t, want %t", cause, got, want)
		}
	}
}

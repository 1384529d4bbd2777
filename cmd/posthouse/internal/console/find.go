package console

import (
	"cmp"
	"time"

	"github.com/posthouse/posthouse/waypoint/admin"
)

// findPage is the data of find.html. A failed search sets Error instead of showing the error page, so that the user can correct
// the form.
type findPage struct {
	Found     admin.Findings
	Remaining []admin.FindRequest // the searches of Found.DeadLetterQueues, if the page has ended before them
	Error     error
}

func loadFind(r *request) (any, error) {
	r.Title = "Find a message"
	seq, seqErr := parseNumber("seq", r.Query("seq"))
	after, afterErr := parseNumber("after", r.Query("after"))
	original, originalErr := parseNumber("original-seq", r.Query("original-seq"))
	req := admin.FindRequest{
		Address: r.Query("address"), MessageID: r.Query("message-id"), Seq: seq, After: after,
		DeadLettersOf: r.Query("dead-letters-of"), OriginalSeq: original,
	}
	p := findPage{Error: cmp.Or(seqErr, afterErr, originalErr)}
	proceed := true
	if p.Error == nil && req.Address != "" {
		start := time.Now()
		p.Found, p.Error = r.api.FindAll(r.ctx, req, func(soFar admin.Findings) bool {
			proceed = len(soFar.Findings) < peekCount && time.Since(start) < searchTime
			return proceed
		})
	}
	if proceed {
		return p, nil // any queue that is left has refused the search
	}
	for _, queue := range p.Found.DeadLetterQueues {
		p.Remaining = append(p.Remaining, req.InDeadLetterQueue(queue))
	}
	return p, nil
}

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
	Remaining []admin.FindRequest // the searches of Found.DeadLetterQueues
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
	if p.Error == nil && req.Address != "" {
		start := time.Now()
		p.Found, p.Error = r.api.FindAll(r.ctx, req, func(soFar admin.Findings) bool {
			return len(soFar.Findings) < peekCount && time.Since(start) < searchTime
		})
	}
	for _, queue := range p.Found.DeadLetterQueues {
		p.Remaining = append(p.Remaining, req.InDeadLetterQueue(queue))
	}
	return p, nil
}

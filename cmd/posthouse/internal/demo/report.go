package demo

import (
	"context"
	"fmt"
	"time"

	"github.com/posthouse/posthouse/cmd/posthouse/internal/cli/output"
)

// report prints the totals, and returns an error if a guarantee was broken.
func (d *demo) report(context.Context) error {
	t := d.ledger.Totals()
	stored := t.Accepted + t.UnknownDelivered
	d.printf("")
	table := output.NewTable(d.out, "published", t.Sent,
		fmt.Sprintf("by three publishers; %d moved to another node and resent", d.movedPublishers.Load()))
	table.Row("accepted", t.Accepted, "stored on a quorum")
	table.Row("rejected", t.Rejected)
	table.Row("unknown", t.Unknown, fmt.Sprintf("without an outcome even after resending; %d of them were stored", t.UnknownDelivered))
	table.Row("delivered", t.Delivered, "to "+subscription+", in the order sent")
	table.Row("lost", t.Lost, "accepted but not delivered")
	table.Row("duplicated", t.Duplicated)
	table.Row(limited+" received", d.limitedResult.received, fmt.Sprintf("its limit is %d", limitedMaxMessages))
	table.Row(limited+" dropped", d.limitedResult.dropped,
		fmt.Sprintf("as reported to it: %d + %d = %d stored", d.limitedResult.received, d.limitedResult.dropped, stored))
	recoveryNote := "all that were dropped"
	if d.limitedResult.redelivered < d.limitedResult.dropped {
		recoveryNote = "the others exceeded keep-dropped-bytes, or the disk space for dropped messages"
	}
	table.Row(limited+" recovered", d.limitedResult.recovered, recoveryNote)
	table.Row("time", time.Since(d.started).Round(100*time.Millisecond))
	table.Flush()
	if !t.OK() {
		return fmt.Errorf("a guarantee was broken: %d messages lost, %d duplicated, %d out of order, %d unexpected",
			t.Lost, t.Duplicated, t.Reordered, t.Unexpected)
	}
	if d.limitedResult.received > limitedMaxMessages || d.limitedResult.received+int(d.limitedResult.dropped) != stored {
		return fmt.Errorf("the received and dropped messages of %s do not match its limit and the %d stored messages", limited, stored)
	}
	if r := d.limitedResult; r.recovered != r.redelivered {
		return fmt.Errorf("%s has received %d of the %d messages that were redelivered", limited, r.recovered, r.redelivered)
	}
	d.printf("Nothing lost, nothing duplicated, everything in order.")
	return nil
}

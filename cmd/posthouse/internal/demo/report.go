package demo

import (
	"context"
	"fmt"
	"text/tabwriter"
	"time"
)

// report prints the totals, and returns an error if a guarantee was broken.
func (d *demo) report(context.Context) error {
	t := d.ledger.totals()
	stored := t.accepted + t.unknownDelivered
	d.printf("")
	w := tabwriter.NewWriter(d.out, 0, 0, 2, ' ', 0)
	row := func(name string, value any, note string) { fmt.Fprintf(w, "%s\t%v\t%s\n", name, value, note) }
	row("published", t.sent, fmt.Sprintf("by three publishers; %d moved to another node and resent", d.movedPublishers.Load()))
	row("accepted", t.accepted, "stored on a quorum")
	row("rejected", t.rejected, "")
	row("unknown", t.unknown, fmt.Sprintf("without an outcome even after resending; %d of them were stored", t.unknownDelivered))
	row("delivered", t.delivered, "to "+subscription+", in the order sent")
	row("lost", t.lost, "accepted but not delivered")
	row("duplicated", t.duplicated, "")
	row(limited+" received", d.limitedResult.received, fmt.Sprintf("its limit is %d", limitedMaxMessages))
	row(limited+" dropped", d.limitedResult.dropped,
		fmt.Sprintf("as reported to it: %d + %d = %d stored", d.limitedResult.received, d.limitedResult.dropped, stored))
	recoveryNote := "all that were dropped"
	if d.limitedResult.redelivered < d.limitedResult.dropped {
		recoveryNote = "the others exceeded keep-dropped-bytes, or the disk space for dropped messages"
	}
	row(limited+" recovered", d.limitedResult.recovered, recoveryNote)
	row("time", time.Since(d.started).Round(100*time.Millisecond), "")
	if err := w.Flush(); err != nil {
		return err
	}
	if !t.ok() {
		return fmt.Errorf("a guarantee was broken: %d messages lost, %d duplicated, %d out of order, %d unexpected",
			t.lost, t.duplicated, t.reordered, t.unexpected)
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

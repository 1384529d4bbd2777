// Package service tests the guides to testing and tracing. billing_test.go and tracing_test.go are the guides' code.
package service

import (
	"context"
	"errors"
	"fmt"
	"os"
	"regexp"
	"strings"
	"testing"

	"go.opentelemetry.io/otel/sdk/trace/tracetest"
	"go.opentelemetry.io/otel/trace"

	"github.com/posthouse/posthouse/cmd/posthouse/posthousetest"
	"github.com/posthouse/posthouse/waypoint/client"
)

func TestGuidesShowExactlyTheCodeThatIsTested(t *testing.T) {
	for guide, file := range map[string]string{"testing.md": "billing_test.go", "tracing.md": "tracing_test.go"} {
		if "package service\n\n"+codeBlocks(t, guide, "go") != read(t, file) {
			t.Errorf("the Go blocks of %s differ from %s; make the same change in both", guide, file)
		}
	}
}

func TestTraceFollowsAMessageThroughARetryAndADeadLetter(t *testing.T) {
	t.Parallel()
	exporter := tracetest.NewInMemoryExporter()
	provider := setUpTracing(exporter)
	defer provider.Shutdown(t.Context())
	node := posthousetest.Start(t, &posthousetest.Options{Policy: policy + "  - {pattern: emails, type: queue}\n"})

	if err := publish(t.Context(), node.Client, "orders", client.Message{Body: []byte("order 4711")}); err != nil {
		t.Fatal(err)
	}
	decline := traced(func(context.Context, *client.Delivery) error { return errors.New("card declined") })
	consumeOne(t, node, "orders", decline)
	consumeOne(t, node, "orders", decline)
	consumeOne(t, node, "failed", traced(func(ctx context.Context, _ *client.Delivery) error {
		return publish(ctx, node.Client, "emails", client.Message{})
	}))

	if err := provider.ForceFlush(t.Context()); err != nil {
		t.Fatal(err)
	}
	got := drawChildren(exporter.GetSpans(), trace.SpanContext{}, "")
	if want := codeBlocks(t, "tracing.md", "text"); got != want {
		t.Errorf("the trace is\n%sbut the guide shows\n%s", got, want)
	}
}

// drawChildren returns a line for each span below parent, indented by its depth.
func drawChildren(spans tracetest.SpanStubs, parent trace.SpanContext, indent string) (tree string) {
	for _, span := range spans {
		if !span.Parent.WithRemote(false).Equal(parent) {
			continue
		}
		tree += indent + span.Name
		for _, a := range span.Attributes {
			tree += fmt.Sprintf("  %s=%v", a.Key, a.Value.AsInterface())
		}
		if span.Status.Description != "" {
			tree += "  error: " + span.Status.Description
		}
		tree += "\n" + drawChildren(spans, span.SpanContext, indent+"    ")
	}
	return tree
}

// codeBlocks returns a guide's blocks in one language, with an empty line between them.
func codeBlocks(t *testing.T, guide, language string) string {
	block := regexp.MustCompile("(?ms)^```" + language + "\n(.*?)^```$")
	var blocks []string
	for _, m := range block.FindAllStringSubmatch(read(t, "../../../deploy/docs/guides/"+guide), -1) {
		blocks = append(blocks, m[1])
	}
	return strings.Join(blocks, "\n")
}

func read(t *testing.T, file string) string {
	text, err := os.ReadFile(file)
	if err != nil {
		t.Fatal(err)
	}
	return string(text)
}

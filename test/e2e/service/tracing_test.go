package service

import (
	"context"
	"maps"

	"go.opentelemetry.io/otel"
	"go.opentelemetry.io/otel/attribute"
	"go.opentelemetry.io/otel/codes"
	"go.opentelemetry.io/otel/propagation"
	sdktrace "go.opentelemetry.io/otel/sdk/trace"
	"go.opentelemetry.io/otel/trace"

	"github.com/posthouse/posthouse/waypoint/client"
)

func setUpTracing(exporter sdktrace.SpanExporter) *sdktrace.TracerProvider {
	provider := sdktrace.NewTracerProvider(sdktrace.WithBatcher(exporter))
	otel.SetTracerProvider(provider)
	otel.SetTextMapPropagator(propagation.TraceContext{})
	return provider
}

func publish(ctx context.Context, c *client.Client, address string, m client.Message) error {
	ctx, span := otel.Tracer("shop").Start(ctx, "send "+address, trace.WithSpanKind(trace.SpanKindProducer))
	defer span.End()

	carrier := propagation.MapCarrier{}
	otel.GetTextMapPropagator().Inject(ctx, carrier)
	properties := map[string]any{}
	maps.Copy(properties, m.Properties)
	for key, value := range carrier {
		properties[key] = value
	}
	m.Properties = properties
	return recordError(span, c.Publish(ctx, address, m))
}

func recordError(span trace.Span, err error) error {
	if err != nil {
		span.SetStatus(codes.Error, err.Error())
	}
	return err
}

func traced(handler func(context.Context, *client.Delivery) error) func(*client.Delivery) error {
	return func(d *client.Delivery) error {
		carrier := propagation.MapCarrier{}
		for key, value := range d.Properties {
			carrier[key], _ = value.(string)
		}
		ctx := otel.GetTextMapPropagator().Extract(context.Background(), carrier)

		ctx, span := otel.Tracer("shop").Start(ctx, "process "+d.Address, trace.WithSpanKind(trace.SpanKindConsumer))
		defer span.End()
		span.SetAttributes(attribute.Int("attempt", d.Attempt))
		if d.DeadLetter != nil {
			span.SetAttributes(attribute.String("dead_letter", d.DeadLetter.Reason))
		}
		return recordError(span, handler(ctx, d))
	}
}

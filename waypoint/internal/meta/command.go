package meta

import (
	"errors"
	"fmt"
	"google.golang.org/protobuf/reflect/protoreflect"

	"google.golang.org/protobuf/proto"

	"github.com/posthouse/posthouse/router/common/model"
	"github.com/posthouse/posthouse/waypoint/internal/pb"
)

// op is one operation of a command: a message of one of the types in pb.MetaOp, which meta.proto documents. An op must not be
// modified after proposer.add.
type op = proto.Message

// maxOps bounds the operations in one command. A subscription ID consists of the index of the Raft entry that creates the
// subscription, and a 12-bit counter. The bound ensures that the counter suffices even if every operation creates a subscription.
const maxOps = maxCreatesPerEntry

var (
	opOneof = new(pb.MetaOp).ProtoReflect().Descriptor().Oneofs().Get(0)
	// opFields maps the type of an operation to its member of opOneof.
	opFields = func() map[protoreflect.FullName]protoreflect.FieldDescriptor {
		fields := map[protoreflect.FullName]protoreflect.FieldDescriptor{}
		for i := range opOneof.Fields().Len() {
			field := opOneof.Fields().Get(i)
			fields[field.Message().FullName()] = field
		}
		return fields
	}()
)

// encodeCommand encodes operations as one command. level must be a feature level that the cluster has reached. Encoding fails if
// a string is not valid UTF-8.
func encodeCommand(level uint32, ops ...op) ([]byte, error) {
	command := &pb.MetaCommand{MinVersion: level}
	for _, o := range ops {
		wrapper := new(pb.MetaOp)
		wrapper.ProtoReflect().Set(opFields[proto.MessageName(o)], protoreflect.ValueOfMessage(o.ProtoReflect()))
		command.Ops = append(command.Ops, wrapper)
	}
	return proto.Marshal(command)
}

// decodeCommand decodes and validates a command, and returns its operations and feature level. The error wraps pb.ErrNewer if a
// newer version may be able to apply the command. Any other error means that the command is malformed.
func decodeCommand(b []byte) (ops []op, level uint32, err error) {
	var command pb.MetaCommand
	if err := unmarshal(b, &command); errors.Is(err, errUnknownField) {
		// The command comes from a newer version that failed to raise min_version. Stop this replica with ErrNewer. Skipping the
		// command as malformed would make the replica diverge from newer replicas.
		return nil, 0, fmt.Errorf("%w: %w", pb.ErrNewer, err)
	} else if err != nil {
		return nil, 0, err
	}
	if len(command.Ops) > maxOps {
		return nil, 0, fmt.Errorf("%d operations exceed the maximum of %d", len(command.Ops), maxOps)
	}
	ops = make([]op, len(command.Ops))
	for i, wrapper := range command.Ops {
		field := wrapper.ProtoReflect().WhichOneof(opOneof)
		if field == nil {
			return nil, 0, fmt.Errorf("operation %d is empty", i)
		}
		ops[i] = wrapper.ProtoReflect().Get(field).Message().Interface()
		if err := validateOp(ops[i]); err != nil {
			return nil, 0, fmt.Errorf("operation %d (%s): %w", i, field.Name(), err)
		}
	}
	return ops, command.MinVersion, nil
}

// validateOp checks what the protobuf schema cannot express, so that applying an operation cannot fail halfway.
func validateOp(o op) error {
	switch o := o.(type) {
	case *pb.MetaSeed:
		return validateSlots(o.Slots)
	case *pb.MetaCreate:
		return errors.Join(validateIdentity(o.Identity), validateLimits(o.OperatorLimits, o.ClientLimits, o.Limits))
	case *pb.MetaAdopt:
		if o.Create == nil {
			return errors.New("the subscription is missing")
		}
		return validateOp(o.Create)
	case *pb.MetaSetLimits:
		return validateLimits(o.OperatorLimits, o.ClientLimits, o.Limits)
	case *pb.MetaAdjustLimits:
		return validateLimits(o.Limits)
	case *pb.MetaUndelete:
		if o.Identity.GetQueue() {
			return errors.New("a subscription cannot be restored as a queue")
		}
		return validateIdentity(o.Identity)
	}
	return nil
}

func validateSlots(slots []uint32) error {
	if len(slots) != len(Slots{}) {
		return fmt.Errorf("got %d slots, want %d", len(slots), len(Slots{}))
	}
	return nil
}

func validateIdentity(identity *pb.Identity) error {
	if identity == nil {
		return errors.New("identity is missing")
	}
	return nil
}

func validateLimits(encoded ...[]byte) error {
	for _, b := range encoded {
		if _, err := model.DecodeLimits(b); err != nil {
			return err
		}
	}
	return nil
}

var errUnknownField = errors.New("unknown field")

// unmarshal is like pb.Unmarshal, but also refuses unknown fields. This replica would neither apply nor store such fields, so it
// would diverge from a replica that knows the fields.
func unmarshal(b []byte, m pb.Versioned) error {
	if err := pb.Unmarshal(b, m); err != nil {
		return err
	}
	return checkKnownFields(m.ProtoReflect())
}

func checkKnownFields(m protoreflect.Message) (err error) {
	if len(m.GetUnknown()) > 0 {
		return fmt.Errorf("%w in %s", errUnknownField, m.Descriptor().Name())
	}
	m.Range(func(field protoreflect.FieldDescriptor, value protoreflect.Value) bool {
		switch {
		case field.Message() == nil:
		case field.IsList():
			for i := 0; i < value.List().Len() && err == nil; i++ {
				err = checkKnownFields(value.List().Get(i).Message())
			}
		default:
			err = checkKnownFields(value.Message())
		}
		return err == nil
	})
	return err
}

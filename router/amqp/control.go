package amqp

import "errors"

// Control is the body of a message to a transaction coordinator: a [Declare] or a [Discharge].
type Control interface {
	// Message returns the encoded message.
	Message() []byte
}

// Declare asks a coordinator for a new transaction (4.5.2).
type Declare struct {
	GlobalID any // nil for a local transaction
}

// Discharge ends a transaction (4.5.3).
type Discharge struct {
	TxnID []byte
	Fail  bool // roll back instead of committing
}

// Message implements [Control].
func (d Declare) Message() []byte {
	return (&Message{Value: Described{CodeDeclare, []any{d.GlobalID}}}).Append(nil)
}

// Message implements [Control].
func (d Discharge) Message() []byte {
	return (&Message{Value: Described{CodeDischarge, []any{d.TxnID, d.Fail}}}).Append(nil)
}

// DecodeControl decodes a message to a coordinator. It ignores all sections but the body (4.2).
func DecodeControl(payload []byte) (Control, error) {
	m, err := DecodeMessage(payload)
	if err != nil {
		return nil, err
	}
	body, _ := m.Value.(Described)
	list, isList := body.Value.([]any)
	var fields [2]any
	copy(fields[:], list)
	switch {
	case isList && body.Is(CodeDeclare, "amqp:declare:list"):
		return Declare{GlobalID: fields[0]}, nil
	case isList && body.Is(CodeDischarge, "amqp:discharge:list"):
		id, hasID := fields[0].([]byte)
		fail, hasFail := fields[1].(bool)
		if !hasID || len(id) > MaxTxnIDSize || (!hasFail && fields[1] != nil) {
			return nil, errors.New("discharge: txn-id must be a binary of at most 32 bytes, and fail a boolean")
		}
		return Discharge{TxnID: id, Fail: fail}, nil
	}
	return nil, errors.New("the body is neither a declare nor a discharge")
}

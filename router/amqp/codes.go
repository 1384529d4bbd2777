package amqp

import "cmp"

// Numeric descriptors of the composite and section types in the specification. The upper 32 bits of a descriptor are a domain id,
// which names the defining organization and is 0 for the specification.
const (
	CodeOpen        uint64 = 0x10
	CodeBegin       uint64 = 0x11
	CodeAttach      uint64 = 0x12
	CodeFlow        uint64 = 0x13
	CodeTransfer    uint64 = 0x14
	CodeDisposition uint64 = 0x15
	CodeDetach      uint64 = 0x16
	CodeEnd         uint64 = 0x17
	CodeClose       uint64 = 0x18
	CodeError       uint64 = 0x1d

	CodeReceived uint64 = 0x23
	CodeAccepted uint64 = 0x24
	CodeRejected uint64 = 0x25
	CodeReleased uint64 = 0x26
	CodeModified uint64 = 0x27

	CodeSource                    uint64 = 0x28
	CodeTarget                    uint64 = 0x29
	CodeDeleteOnClose             uint64 = 0x2b
	CodeDeleteOnNoLinks           uint64 = 0x2c
	CodeDeleteOnNoMessages        uint64 = 0x2d
	CodeDeleteOnNoLinksOrMessages uint64 = 0x2e

	CodeCoordinator        uint64 = 0x30
	CodeDeclare            uint64 = 0x31
	CodeDischarge          uint64 = 0x32
	CodeDeclared           uint64 = 0x33
	CodeTransactionalState uint64 = 0x34

	CodeSASLMechanisms uint64 = 0x40
	CodeSASLInit       uint64 = 0x41
	CodeSASLChallenge  uint64 = 0x42
	CodeSASLResponse   uint64 = 0x43
	CodeSASLOutcome    uint64 = 0x44

	CodeHeader                uint64 = 0x70
	CodeDeliveryAnnotations   uint64 = 0x71
	CodeMessageAnnotations    uint64 = 0x72
	CodeProperties            uint64 = 0x73
	CodeApplicationProperties uint64 = 0x74
	CodeData                  uint64 = 0x75
	CodeSequence              uint64 = 0x76
	CodeValue                 uint64 = 0x77
	CodeFooter                uint64 = 0x78

	// codeUnknown stands for an unknown symbolic descriptor. No domain uses this value.
	codeUnknown = ^uint64(0)
)

// Format codes (1.2). The high nibble determines the width.
const (
	fcDescribed  = 0x00
	fcNull       = 0x40
	fcTrue       = 0x41
	fcFalse      = 0x42
	fcUint0      = 0x43
	fcUlong0     = 0x44
	fcList0      = 0x45
	fcUbyte      = 0x50
	fcByte       = 0x51
	fcSmallUint  = 0x52
	fcSmallUlong = 0x53
	fcSmallInt   = 0x54
	fcSmallLong  = 0x55
	fcBool       = 0x56
	fcUshort     = 0x60
	fcShort      = 0x61
	fcUint       = 0x70
	fcInt        = 0x71
	fcFloat      = 0x72
	fcChar       = 0x73
	fcDecimal32  = 0x74
	fcUlong      = 0x80
	fcLong       = 0x81
	fcDouble     = 0x82
	fcTimestamp  = 0x83
	fcDecimal64  = 0x84
	fcDecimal128 = 0x94
	fcUUID       = 0x98
	fcBinary8    = 0xa0
	fcString8    = 0xa1
	fcSymbol8    = 0xa3
	fcBinary32   = 0xb0
	fcString32   = 0xb1
	fcSymbol32   = 0xb3
	fcList8      = 0xc0
	fcMap8       = 0xc1
	fcList32     = 0xd0
	fcMap32      = 0xd1
	fcArray8     = 0xe0
	fcArray32    = 0xf0
)

// codeOf returns the numeric descriptor for a symbolic descriptor, or codeUnknown. It does not allocate.
func codeOf(name []byte) uint64 { return cmp.Or(codesByName[string(name)], codeUnknown) }

var codesByName = map[string]uint64{
	"amqp:open:list":                           CodeOpen,
	"amqp:begin:list":                          CodeBegin,
	"amqp:attach:list":                         CodeAttach,
	"amqp:flow:list":                           CodeFlow,
	"amqp:transfer:list":                       CodeTransfer,
	"amqp:disposition:list":                    CodeDisposition,
	"amqp:detach:list":                         CodeDetach,
	"amqp:end:list":                            CodeEnd,
	"amqp:close:list":                          CodeClose,
	"amqp:error:list":                          CodeError,
	"amqp:received:list":                       CodeReceived,
	"amqp:accepted:list":                       CodeAccepted,
	"amqp:rejected:list":                       CodeRejected,
	"amqp:released:list":                       CodeReleased,
	"amqp:modified:list":                       CodeModified,
	"amqp:source:list":                         CodeSource,
	"amqp:target:list":                         CodeTarget,
	"amqp:delete-on-close:list":                CodeDeleteOnClose,
	"amqp:delete-on-no-links:list":             CodeDeleteOnNoLinks,
	"amqp:delete-on-no-messages:list":          CodeDeleteOnNoMessages,
	"amqp:delete-on-no-links-or-messages:list": CodeDeleteOnNoLinksOrMessages,
	"amqp:coordinator:list":                    CodeCoordinator,
	"amqp:declare:list":                        CodeDeclare,
	"amqp:discharge:list":                      CodeDischarge,
	"amqp:declared:list":                       CodeDeclared,
	"amqp:transactional-state:list":            CodeTransactionalState,
	"amqp:sasl-mechanisms:list":                CodeSASLMechanisms,
	"amqp:sasl-init:list":                      CodeSASLInit,
	"amqp:sasl-challenge:list":                 CodeSASLChallenge,
	"amqp:sasl-response:list":                  CodeSASLResponse,
	"amqp:sasl-outcome:list":                   CodeSASLOutcome,
	"amqp:header:list":                         CodeHeader,
	"amqp:delivery-annotations:map":            CodeDeliveryAnnotations,
	"amqp:message-annotations:map":             CodeMessageAnnotations,
	"amqp:properties:list":                     CodeProperties,
	"amqp:application-properties:map":          CodeApplicationProperties,
	"amqp:data:binary":                         CodeData,
	"amqp:amqp-sequence:list":                  CodeSequence,
	"amqp:amqp-value:*":                        CodeValue,
	"amqp:footer:map":                          CodeFooter,
}

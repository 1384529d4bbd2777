package amqp

import (
	"encoding/binary"
	"math"
	"slices"
	"time"
)

// appendArray appends an array: the constructor (any descriptors, and the format code) that all items share, followed by the data
// of each item.
func appendArray(b []byte, a Array) []byte {
	b, at := beginCompound(b, fcArray8)
	if len(a.Items) == 0 {
		if len(a.Constructor) == 0 {
			return endCompound(append(b, fcNull), at, 0, fcArray32)
		}
		return endCompound(append(b, a.Constructor...), at, 0, fcArray32)
	}
	for _, d := range a.Descriptors {
		b = AppendValue(append(b, fcDescribed), d)
	}
	items := a.Items
	code := constructorOf(items[0])
	for _, v := range items {
		code = commonCode(code, v)
	}
	b = append(b, code)
	for _, v := range items {
		b = appendData(b, code, v)
	}
	return endCompound(b, at, len(items), fcArray32)
}

// constructorOf returns the shortest format code that can encode v as an array element.
func constructorOf(v any) byte {
	switch v := v.(type) {
	case nil:
		return fcNull
	case bool:
		return fcBool
	case uint8:
		return fcUbyte
	case uint16:
		return fcUshort
	case uint32:
		return pick(v <= math.MaxUint8, fcSmallUint, fcUint)
	case uint64:
		return pick(v <= math.MaxUint8, fcSmallUlong, fcUlong)
	case int8:
		return fcByte
	case int16:
		return fcShort
	case int32:
		return pick(v == int32(int8(v)), fcSmallInt, fcInt)
	case int64:
		return pick(v == int64(int8(v)), fcSmallLong, fcLong)
	case int:
		return constructorOf(int64(v))
	case float32:
		return fcFloat
	case float64:
		return fcDouble
	case Decimal32:
		return fcDecimal32
	case Decimal64:
		return fcDecimal64
	case Decimal128:
		return fcDecimal128
	case Char:
		return fcChar
	case time.Time:
		return fcTimestamp
	case UUID:
		return fcUUID
	case []byte:
		return pick(len(v) <= math.MaxUint8, fcBinary8, fcBinary32)
	case string:
		return pick(len(cleanString(v)) <= math.MaxUint8, fcString8, fcString32)
	case Symbol:
		return pick(len(v) <= math.MaxUint8, fcSymbol8, fcSymbol32)
	case []any:
		return fcList32
	case Map, map[Symbol]any, map[string]any:
		return fcMap32
	case Array, []Symbol, []string:
		return fcArray32
	case Described:
		if v.Descriptor == nil {
			return constructorOf(v.Value)
		}
	}
	panic(unencodable(v))
}

func pick(short bool, a, b byte) byte {
	if short {
		return a
	}
	return b
}

// commonCode widens an array's format code, if necessary, so that it can also encode v. It panics if v is of another AMQP type.
func commonCode(code byte, v any) byte {
	c := constructorOf(v)
	if formats[c].name != formats[code].name {
		panic("amqp: array of " + formats[code].name + " and " + formats[c].name)
	}
	if formats[c].width > formats[code].width {
		return c
	}
	return code
}

// appendData appends v in the given format, without a constructor.
func appendData(b []byte, code byte, v any) []byte {
	switch v := v.(type) {
	case nil:
		return b
	case bool:
		if v {
			return append(b, 1)
		}
		return append(b, 0)
	case uint8:
		return append(b, v)
	case uint16:
		return binary.BigEndian.AppendUint16(b, v)
	case uint32:
		return appendInteger(b, code, uint64(v))
	case uint64:
		return appendInteger(b, code, v)
	case int8:
		return append(b, byte(v))
	case int16:
		return binary.BigEndian.AppendUint16(b, uint16(v))
	case int32:
		return appendInteger(b, code, uint64(v))
	case int64:
		return appendInteger(b, code, uint64(v))
	case int:
		return appendInteger(b, code, uint64(v))
	case float32:
		return binary.BigEndian.AppendUint32(b, math.Float32bits(v))
	case float64:
		return binary.BigEndian.AppendUint64(b, math.Float64bits(v))
	case Decimal32:
		return append(b, v[:]...)
	case Decimal64:
		return append(b, v[:]...)
	case Decimal128:
		return append(b, v[:]...)
	case Char:
		return binary.BigEndian.AppendUint32(b, uint32(v))
	case time.Time:
		return binary.BigEndian.AppendUint64(b, uint64(v.UnixMilli()))
	case UUID:
		return append(b, v[:]...)
	case []byte:
		return append(appendWidth(b, code, len(v)), v...)
	case string:
		v = cleanString(v)
		return append(appendWidth(b, code, len(v)), v...)
	case Symbol:
		v = cleanSymbol(v)
		return append(appendWidth(b, code, len(v)), v...)
	case Described:
		if v.Descriptor == nil {
			return appendData(b, code, v.Value)
		}
	}
	return appendCompoundData(b, v)
}

// appendInteger appends as many low bytes of v as the format requires.
func appendInteger(b []byte, code byte, v uint64) []byte {
	switch formats[code].width {
	case 1:
		return append(b, byte(v))
	case 4:
		return binary.BigEndian.AppendUint32(b, uint32(v))
	}
	return binary.BigEndian.AppendUint64(b, v)
}

// appendCompoundData appends a list, map or array in its 32-bit encoding, without a constructor.
func appendCompoundData(b []byte, v any) []byte {
	at := len(b)
	b = AppendValue(b, v)
	switch code := b[at]; {
	case code == fcList0:
		return append(b[:at], 0, 0, 0, 4, 0, 0, 0, 0)
	case formats[code].width == 1:
		var header [8]byte
		// Add 3 because the size includes the count field, which grows from 1 byte to 4.
		binary.BigEndian.PutUint32(header[:], uint32(b[at+1])+3)
		binary.BigEndian.PutUint32(header[4:], uint32(b[at+2]))
		return slices.Replace(b, at, at+3, header[:]...)
	}
	return slices.Delete(b, at, at+1)
}

// appendWidth appends the size prefix of a variable-width element.
func appendWidth(b []byte, code byte, n int) []byte {
	if formats[code].width == 1 {
		return append(b, byte(n))
	}
	return binary.BigEndian.AppendUint32(b, uint32(n))
}

//go:build e2e

package conformance

// values returns every type in every encoding (1.2), plus compound and unknown described values.
func values() map[string]enc {
	uuid := join(enc{0x98}, []byte("0123456789abcdef"))
	return map[string]enc{
		"null": null, "true": yes, "false": no, "true in an octet": {0x56, 1}, "false in an octet": {0x56, 0},
		"ubyte": ubyte(255), "ushort": ushort(65535), "uint0": {0x43}, "smalluint": uint1(255),
		"uint": uint4(1 << 31), "uint wider than needed": uint4(1),
		"ulong0": {0x44}, "smallulong": ulong1(255), "ulong": ulong8(1 << 63), "ulong wider than needed": ulong8(1),
		"byte": {0x51, 0x80}, "short": {0x61, 0x80, 0}, "smallint": {0x54, 0xff},
		"int": join(enc{0x71}, be32(1<<31)), "int wider than needed": join(enc{0x71}, be32(1)),
		"smalllong": {0x55, 0xff}, "long": join(enc{0x81}, be64(1<<63)), "long wider than needed": join(enc{0x81}, be64(2)),
		"float": join(enc{0x72}, be32(0x7fc00001)), "double": join(enc{0x82}, be64(0x7ff8000000000001)),
		"double -0": join(enc{0x82}, be64(1<<63)),
		"decimal32": join(enc{0x74}, be32(0x22500001)), "decimal64": join(enc{0x84}, be64(3)),
		"decimal128": join(enc{0x94}, be64(1), be64(2)),
		"char":       join(enc{0x73}, be32(0x1f600)), "timestamp": join(enc{0x83}, be64(1<<63+5)), "uuid": uuid,
		"binary8": bin8("\x00\xff"), "binary32": bin32("\x00\xff"), "empty binary": bin8(""), "empty binary32": bin32(""),
		"string8": str8("grüße, 世界"), "string32": str32("short"), "empty string": str8(""), "string with a null": str8("a\x00b"),
		"symbol8": sym8("symbol"), "symbol32": sym32("symbol"), "empty symbol": sym8(""),
		"list0": list0, "list8": list8(uint1(1), null, str8("x")), "list32": list32(uint1(1), null),
		"empty list8": list8(), "empty list32": list32(),
		"list of lists": list8(list0, list32(list8(list0))),
		"map8":          map8(str8("a"), uint1(1), sym8("a"), uint1(2)),
		"map32":         map32(str8("z"), null, str8("a"), list0),
		"empty map":     map8(),
		"empty map32":   map32(),
		"map of any key": map8(uint1(1), str8("x"), null, str8("y"), list8(uint1(1)), str8("z"),
			described(ulong1(9), uint1(1)), str8("d"), uuid, no),
		"array of uint0": array8(enc{0x43}, nil, nil, nil), "array of smalluint": array8(enc{0x52}, enc{1}, enc{2}),
		"array of uint": array32(enc{0x70}, be32(1), be32(2)),
		"array of true": array8(enc{0x41}, nil, nil), "array of boolean": array8(enc{0x56}, enc{1}, enc{0}),
		"empty array": array8(enc{0x70}), "empty array32": array32(enc{0xa1}),
		"array of nulls": array8(null, nil, nil), "array of string8": array8(enc{0xa1}, enc("\x01a"), enc("\x00")),
		"array of string32": array32(enc{0xb1}, join(be32(1), enc("a")), be32(0)),
		"array of list0":    array8(list0, nil, nil), "array of list8": array8(enc{0xc0}, enc{1, 0}, enc{3, 1, 0x52, 7}),
		"array of list32": array32(enc{0xd0}, join(be32(4), be32(0))),
		"array of map8":   array8(enc{0xc1}, enc{1, 0}), "array of array8": array8(enc{0xe0}, enc{4, 2, 0x50, 1, 2}, enc{2, 0, 0x40}),
		"array of described":      array8(join(enc{0}, sym8("test:x"), enc{0xa1}), enc("\x01a"), enc("\x01b")),
		"array of uuid":           array8(enc{0x98}, []byte("0123456789abcdef")),
		"described by ulong":      described(ulong8(0x0000_7fff_0000_0001), str8("x")),
		"described by small code": described(ulong1(0xee), list8(null, yes)),
		"described by a symbol":   described(sym8("test:unknown:map"), map8(sym8("k"), list0)),
		"described by a string":   described(str8("reserved"), uint1(1)),
		"described by a list":     described(list8(uint1(1)), bin8("x")),
		"described descriptor":    described(described(sym8("a"), sym8("b")), null),
		"described twice":         described(sym8("outer"), described(ulong1(0xdd), described(sym8("inner"), list0))),
		"described as a section":  described(ulong1(0x73), list8(str8("not properties"))),
		"deep":                    list8(list8(list8(list8(list8(list8(map8(str8("k"), array8(enc{0x50}, enc{1})))))))),
	}
}

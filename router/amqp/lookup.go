package amqp

// The accessors in this file work on a message that Sections.Scan has indexed. They decode only the requested part, and cache
// nothing.

// Header decodes the header section, or returns [DefaultHeader] if there is none. It does not allocate.
func (s *Sections) Header() (Header, error) {
	h := DefaultHeader()
	if !s.Has(SectionHeader) || h.decodeCommon(s.Bytes(SectionHeader)) {
		return h, nil
	}
	r := reader{b: s.Bytes(SectionHeader)}
	h.decode(&r)
	if r.err != nil {
		return Header{}, r.err
	}
	return h, nil
}

// Properties decodes the properties section, or returns the zero value if there is none. The result does not alias the
// payload.
func (s *Sections) Properties() (Properties, error) {
	var p Properties
	if !s.Has(SectionProperties) {
		return p, nil
	}
	r := reader{b: s.Bytes(SectionProperties)}
	p.decode(&r)
	if r.err != nil {
		return Properties{}, r.err
	}
	return p, nil
}

// Property returns one encoded field of the properties section, or nil if the field is absent or null. It does not check the
// field's type, and does not allocate.
func (s *Sections) Property(field PropertyField) (Raw, error) {
	if !s.Has(SectionProperties) || field < 0 || field >= numProperties {
		return nil, nil
	}
	r := reader{b: s.Bytes(SectionProperties)}
	f := r.composite("properties", CodeProperties)
	for i := PropertyMessageID; i < field; i++ {
		if f.has(propertyNames[i]) {
			f.skip(0)
		}
	}
	var v Raw
	if f.has(propertyNames[field]) {
		v = f.raw()
	}
	if f.err != nil {
		return nil, f.err
	}
	return v, nil
}

// To returns the "to" property as a slice of the payload, or nil if the property is absent or null. It does not allocate.
func (s *Sections) To() ([]byte, error) {
	v, err := s.Property(PropertyTo)
	if v == nil || err != nil {
		return nil, err
	}
	r := reader{b: v, typ: "properties", field: "to"}
	to := r.text()
	if r.err != nil {
		return nil, r.err
	}
	return to, nil
}

// Map returns an iterator over an annotations, application-properties or footer section. The iterator is empty if the section is
// absent, or if x is any other section.
func (s *Sections) Map(x Section) MapReader {
	switch x {
	case SectionDeliveryAnnotations, SectionMessageAnnotations, SectionApplicationProperties, SectionFooter:
	default:
		return MapReader{}
	}
	if !s.Has(x) {
		return MapReader{}
	}
	r := reader{b: s.Bytes(x), typ: x.String()}
	r.descriptor()
	return MapReader{entries: r.mapOf()}
}

// DeliveryAnnotation returns the encoded value for key, or nil if there is none. It does not allocate.
func (s *Sections) DeliveryAnnotation(key Symbol) (Raw, error) {
	m := s.Map(SectionDeliveryAnnotations)
	return m.find(string(key))
}

// MessageAnnotation returns the encoded value for key, or nil if there is none. It does not allocate.
func (s *Sections) MessageAnnotation(key Symbol) (Raw, error) {
	m := s.Map(SectionMessageAnnotations)
	return m.find(string(key))
}

// ApplicationProperty returns the encoded value for key, or nil if there is none. It does not allocate.
func (s *Sections) ApplicationProperty(key string) (Raw, error) {
	m := s.Map(SectionApplicationProperties)
	return m.find(key)
}

// Body is an iterator over the encoded values of the body sections: a binary per data section, a list per amqp-sequence
// section, or the value of an amqp-value section. It does not allocate.
func (s *Sections) Body(yield func(Raw) bool) {
	r := reader{b: s.Bytes(SectionBody)}
	for len(r.b) > 0 {
		r.descriptor()
		if v := r.raw(); v == nil || !yield(v) {
			return
		}
	}
}

// AppendData appends the concatenated contents of the data sections to b. It appends nothing unless the body kind is
// BodyData.
func (s *Sections) AppendData(b []byte) []byte {
	if s.body != BodyData {
		return b
	}
	for v := range s.Body {
		d, _ := v.Binary()
		b = append(b, d...)
	}
	return b
}

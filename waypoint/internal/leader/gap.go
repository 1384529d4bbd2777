package leader

type gapReporter struct{ version, sent uint64 }

func (g *gapReporter) returned(version uint64) {
	if version != 0 && version == g.sent {
		g.sent = 0
	}
}

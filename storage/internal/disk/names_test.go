package disk

import "testing"

func TestClassOf(t *testing.T) {
	for path, want := range map[string]Class{
		"/d/log/00000001.0000000012.seg":             Segment,
		"/d/log/00000001.list":                       Manifest,
		"/d/log/00000001.list.tmp":                   Manifest,
		"/d/log/00000001.damaged":                    Small,
		"/d/state/000012.sst":                        StateTable,
		"/d/state/MANIFEST-000001":                   Manifest,
		"/d/state/OPTIONS-000003":                    Manifest,
		"/d/state/marker.manifest.000001.MANIFEST-1": Manifest,
		"/d/state/LOCK":                              Other,
		"/d/identity":                                Small,
		"/d/identity.tmp":                            Small,
		"d/watermarks":                               Small,
		"watermarks":                                 Small,
		"/d/votes":                                   Small,
		"/d/state/damaged":                           Small,
		"/d/reserve":                                 ReserveFile,
		"/d/reserve.tmp":                             ReserveFile,
		"/d/staging/00000001/00000000.sst":           Staging,
		"/d/staging/00000001/meta.sst":               Staging,
		"/d/LOCK":                                    Other,
		"/d":                                         Other,
	} {
		if got := ClassOf(path); got != want {
			t.Errorf("%s is %s, want %s", path, got, want)
		}
	}
	for c := range NumClasses {
		if back, ok := ParseClass(c.String()); !ok || back != c {
			t.Errorf("%s was parsed as %s", c, back)
		}
	}
	if _, ok := ParseClass("unknown"); ok || Class(99).String() != "unknown" {
		t.Error("an unknown class has a name")
	}
}

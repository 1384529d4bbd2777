package pb

import (
	"errors"
	"testing"
)

func TestCheckVersion(t *testing.T) {
	for _, v := range []uint32{BaseVersion, FeatureLevel} {
		if err := CheckVersion(v); err != nil {
			t.Errorf("CheckVersion(%d) = %v, want nil", v, err)
		}
	}
	if err := CheckVersion(FeatureLevel + 1); !errors.Is(err, ErrNewer) {
		t.Errorf("CheckVersion(FeatureLevel+1) = %v, want ErrNewer", err)
	}
	if err := CheckVersion(0); err == nil || errors.Is(err, ErrNewer) {
		t.Errorf("CheckVersion(0) = %v, want an error other than ErrNewer", err)
	}
}

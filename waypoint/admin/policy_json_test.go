package admin

import (
	"encoding/json"
	"testing"
)

func TestPolicyJSONSurvivesARoundTripAndIsParsedStrictly(t *testing.T) {
	const text = `{"version":"v","default":{"max-messages":5},` +
		`"policies":[{"pattern":"7","max-age":"1d","allow-reject":true,"dead-letter-address":"007"}],` +
		`"default-user":{"max-subscriptions":2},"users":[{"name":"true","max-bytes":"1MiB"}]}`
	var p PolicyDocument
	if err := json.Unmarshal([]byte(text), &p); err != nil {
		t.Fatal(err)
	}
	if got, err := json.Marshal(p); string(got) != text {
		t.Errorf("got %s, %v, want %s", got, err, text)
	}
	for _, invalid := range []string{`{"new":1}`, `{"default":{"new":1}}`, `{"users":[{"new":1}]}`, `{"default":{"max-age":"x"}}`} {
		if json.Unmarshal([]byte(invalid), &p) == nil {
			t.Errorf("%s was accepted", invalid)
		}
	}
}

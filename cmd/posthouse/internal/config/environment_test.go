package config

import (
	"reflect"
	"strings"
	"testing"
)

// serviceLinks returns the variables that Kubernetes sets for a Service, given its name in upper case.
func serviceLinks(service string) []string {
	var environ []string
	for _, suffix := range []string{
		"SERVICE_HOST=10.96.0.7", "SERVICE_HOST=fd00::7", "SERVICE_PORT=5672", "SERVICE_PORT_AMQP_TLS=5671",
		"PORT=tcp://10.96.0.7:5672", "PORT_5672_TCP=tcp://[fd00::7]:5672", "PORT_53_UDP=udp://10.96.0.7:53",
		"PORT_5672_TCP_PROTO=tcp", "PORT_5672_TCP_PORT=5672", "PORT_5672_SCTP_ADDR=10.96.0.7",
	} {
		environ = append(environ, service+"_"+suffix)
	}
	return environ
}

func TestKubernetesServiceVariablesAreIgnored(t *testing.T) {
	want, err := Load("", nil, nil)
	if err != nil {
		t.Fatal(err)
	}
	services := []string{"POSTHOUSE", "POSTHOUSE_0", "POSTHOUSE_ADMIN", "POSTHOUSE_CLUSTER", "POSTHOUSE_AMQP_TLS"}
	for _, s := range newTable(&Config{}).settings {
		services = append(services, s.Env())
		for _, value := range []string{"=10.96.0.7", "=5672", "=tcp://10.96.0.7:5672"} {
			if serviceVariable.MatchString(s.Env() + value) {
				t.Errorf("a Service could overwrite the setting %s", s.Key)
			}
		}
	}
	for _, service := range services {
		if got, err := Load("", serviceLinks(service), nil); err != nil || !reflect.DeepEqual(got, want) {
			t.Errorf("Service %s: error %v, configuration %+v", service, err, got)
		}
	}
}

func TestMistypedVariablesAreReported(t *testing.T) {
	for variable, want := range map[string]string{
		"POSTHOUSE_PORT=5672":                "POSTHOUSE_PORT: unknown setting",
		"POSTHOUSE_ADMIN_PORT=8672":          "POSTHOUSE_ADMIN_PORT: unknown setting",
		"POSTHOUSE_ADMIN_LISTN=0.0.0.0:8672": "did you mean POSTHOUSE_ADMIN_LISTEN?",
	} {
		_, err := Load("", append(serviceLinks("POSTHOUSE_ADMIN"), variable), nil)
		if err == nil || !strings.Contains(err.Error(), want) {
			t.Errorf("%s: got %v, want %q", variable, err, want)
		}
	}
}

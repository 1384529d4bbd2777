//go:build external && linux

package packages

import (
	"debug/buildinfo"
	"encoding/json"
	"fmt"
	"os"
	"os/exec"
	"path/filepath"
	"regexp"
	"runtime"
	"slices"
	"strings"
	"testing"

	"github.com/posthouse/posthouse/test/harness/testenv"
)

const (
	imageRepository = "ghcr.io/posthouse/posthouse"
	python          = "/usr/bin/python3" // Debian's, for which .ci/run installs pip and oslo.messaging
)

var systems = []string{"linux", "darwin"}

// snapshot is a release that has been built but not published.
type snapshot struct {
	dir     string
	version string // such as 0.1.1-dev.1798626746
}

// buildSnapshot runs a target of the Makefile, which replaces the repository's directory dist.
func buildSnapshot(t *testing.T, target string) snapshot {
	t.Helper()
	t.Setenv("MAINTAINER", "Package Test <test@example.org>") // lintian demands an address
	run(t, "make", "-C", testenv.Root(), target, "PYTHON="+python)
	dir := filepath.Join(testenv.Root(), "dist")
	var metadata struct{ Version string }
	if err := json.Unmarshal([]byte(read(t, dir, "metadata.json")), &metadata); err != nil {
		t.Fatal(err)
	}
	return snapshot{dir: dir, version: metadata.Version}
}

func (s snapshot) archive(system, arch string) string {
	return fmt.Sprintf("posthouse_%s_%s_%s.tar.gz", s.version, system, arch)
}

func (s snapshot) deb(arch string) string {
	return fmt.Sprintf("posthouse_%s-1_%s.deb", s.version, arch)
}

func (s snapshot) rpm(arch string) string {
	return fmt.Sprintf("posthouse-%s-1.%s.rpm", s.version, architectures[arch].rpm)
}

func (s snapshot) sbom(system, arch string) string {
	return fmt.Sprintf("posthouse_%s_%s_%s.cdx.json", s.version, system, arch)
}

func (s snapshot) chart() string { return "posthouse-" + s.version + ".tgz" }

func (s snapshot) wheel() string {
	return "posthouse_oslo-" + strings.Replace(s.version, "-dev.", ".dev", 1) + "-py3-none-any.whl"
}

func (s snapshot) image(arch string) string { return imageRepository + ":" + s.version + "-" + arch }

// unpack extracts an archive, and returns the path of its top directory.
func (s snapshot) unpack(t *testing.T, archive string) string {
	t.Helper()
	dir := t.TempDir()
	run(t, "tar", "--extract", "--strip-components=1", "--directory", dir, "--file", filepath.Join(s.dir, archive))
	return dir
}

func TestRelease(t *testing.T) {
	s := buildSnapshot(t, "snapshot")
	for arch := range architectures {
		dockerCleanup(t, "rmi", s.image(arch))
	}

	t.Run("checksums", func(t *testing.T) { testChecksums(t, s) })
	t.Run("packages", func(t *testing.T) { testContents(t, s) })
	for arch := range architectures {
		t.Run("image for "+arch, func(t *testing.T) { testImage(t, s, arch) })
		for _, system := range systems {
			t.Run("archive for "+system+" "+arch, func(t *testing.T) {
				dir := s.unpack(t, s.archive(system, arch))
				checkBinary(t, filepath.Join(dir, "posthouse"), system, arch, dir)
				checkContains(t, read(t, dir, "LICENSE"), "Apache License")
				checkContains(t, read(t, dir, "completions/posthouse.zsh"), "#compdef posthouse")
				checkSBOM(t, read(t, s.dir, s.sbom(system, arch)), filepath.Join(dir, "posthouse"))
				checkLinks(t, read(t, dir, "README.md")+read(t, dir, "CHANGELOG.md"))
				run(t, "gzip", "--test", filepath.Join(dir, "man/posthouse-serve.1.gz"))
			})
		}
	}
	t.Run("demo", func(t *testing.T) {
		t.Chdir(s.unpack(t, s.archive(runtime.GOOS, runtime.GOARCH)))
		checkContains(t, run(t, "./posthouse", "version"), "posthouse v"+s.version+" ")
		run(t, "timeout", "--kill-after=10", "60", "env", "--ignore-environment", "./posthouse", "demo")
	})
	t.Run("chart", func(t *testing.T) {
		dir := s.unpack(t, s.chart())
		checkContains(t, read(t, dir, "Chart.yaml"), "\nversion: "+s.version+"\n", "\nappVersion: "+s.version+"\n")
		checkContains(t, read(t, dir, "values.yaml"), "\n  repository: "+imageRepository+"\n  tag: "+s.version+"\n")
		// The rest is the chart that deploy/helm tests.
		run(t, "diff", "--recursive", "--exclude=Chart.yaml", "--exclude=values.yaml", "--exclude=LICENSE", "../helm/posthouse", dir)
	})
	t.Run("wheel", func(t *testing.T) {
		dir := t.TempDir()
		run(t, python, "-m", "pip", "install", "--no-index", "--no-deps", "--target", dir, filepath.Join(s.dir, s.wheel()))
		t.Setenv("PYTHONPATH", dir)
		run(t, python, "-c", "from importlib.metadata import entry_points; entry_points(group='oslo.messaging.drivers')['posthouse'].load()")
	})
}

// testChecksums checks that checksums.txt is correct, and lists exactly the downloads of a release.
func testChecksums(t *testing.T, s snapshot) {
	want := []string{s.chart(), s.wheel()}
	for arch := range architectures {
		want = append(want, s.deb(arch), s.rpm(arch))
		for _, system := range systems {
			want = append(want, s.archive(system, arch), s.sbom(system, arch))
		}
	}
	t.Chdir(s.dir)
	verified := run(t, "env", "LC_ALL=C", "sha256sum", "--check", "--strict", "checksums.txt")
	got := strings.Fields(strings.ReplaceAll(verified, ": OK", ""))
	slices.Sort(got)
	slices.Sort(want)
	if !slices.Equal(got, want) {
		t.Errorf("checksums.txt lists %q, want %q", got, want)
	}
}

func testImage(t *testing.T, s snapshot, arch string) {
	checkContains(t, run(t, "docker", "inspect", "--format={{.Os}}/{{.Architecture}}", s.image(arch)), "linux/"+arch)
	container := fmt.Sprintf("posthouse-release-test-%d-%s", os.Getpid(), arch)
	run(t, "docker", "create", "--name", container, "--network=none", "--read-only", s.image(arch), "serve", "--insecure")
	dockerCleanup(t, "rm", "--force", "--volumes", container)

	dir := t.TempDir()
	run(t, "docker", "cp", container+":/usr/.", dir)
	licenses := filepath.Join(dir, "share/licenses/posthouse")
	checkBinary(t, filepath.Join(dir, "local/bin/posthouse"), "linux", arch, licenses)
	checkContains(t, read(t, licenses, "LICENSE"), "Apache License")
	if arch == runtime.GOARCH {
		run(t, "docker", "start", container)
		run(t, "timeout", "60", "sh", "-c", `until docker exec "$0" posthouse health --ready; do sleep 1; done`, container)
	}
}

// checkBinary checks a binary's platform, and that the directory licenses covers every module that the linker recorded in it.
func checkBinary(t *testing.T, binary, system, arch, licenses string) {
	t.Helper()
	info, err := buildinfo.ReadFile(binary)
	if err != nil {
		t.Fatal(err)
	}
	checkContains(t, info.String(), "GOOS="+system, "GOARCH="+arch, "CGO_ENABLED=0")
	text := read(t, licenses, "THIRD_PARTY_LICENSES")
	checkContains(t, text, "standard library: LICENSE", ": NOTICE", "Mozilla Public License")
	for _, module := range info.Deps {
		checkContains(t, text, module.Path+" "+module.Version+": ")
	}
}

// checkSBOM checks that an SBOM names every module that the linker recorded in a binary.
func checkSBOM(t *testing.T, sbom, binary string) {
	t.Helper()
	info, err := buildinfo.ReadFile(binary)
	if err != nil {
		t.Fatal(err)
	}
	for _, module := range info.Deps {
		checkContains(t, sbom, `"name": "`+module.Path+`"`, `"version": "`+module.Version+`"`)
	}
}

// checkLinks checks that each link of a Markdown text works outside the repository.
func checkLinks(t *testing.T, text string) {
	t.Helper()
	inRepository := regexp.MustCompile(`^https://github.com/posthouse/posthouse/(?:blob|raw)/\w+/([^#]+)`)
	for _, link := range regexp.MustCompile(`\]\(([^)#][^)]*)\)`).FindAllStringSubmatch(text, -1) {
		if file := inRepository.FindStringSubmatch(link[1]); file != nil {
			read(t, testenv.Root(), file[1])
		} else if !strings.HasPrefix(link[1], "https://") {
			t.Errorf("the link to %s is relative", link[1])
		}
	}
}

func checkContains(t *testing.T, text string, want ...string) {
	t.Helper()
	for _, part := range want {
		if !strings.Contains(text, part) {
			t.Errorf("%q is missing from the text that starts with:\n%.500s", part, text)
		}
	}
}

func read(t *testing.T, dir, name string) string {
	t.Helper()
	data, err := os.ReadFile(filepath.Join(dir, name))
	if err != nil {
		t.Fatal(err)
	}
	return string(data)
}

// dockerCleanup runs docker when the test ends. It cannot use run, because the test's context has ended by then.
func dockerCleanup(t *testing.T, args ...string) {
	t.Cleanup(func() {
		if out, err := exec.Command("docker", args...).CombinedOutput(); err != nil {
			t.Errorf("docker %s: %v\n%s", strings.Join(args, " "), err, out)
		}
	})
}

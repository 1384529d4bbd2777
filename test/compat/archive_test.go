package compat

import (
	"archive/tar"
	"bytes"
	"errors"
	"io"
	"io/fs"
	"maps"
	"os"
	"path"
	"path/filepath"
	"slices"
	"strings"
	"testing"

	"github.com/klauspost/compress/zstd"
)

// pack returns a compressed archive of directories, each under its key. It records no owners, times or absolute paths.
func pack(t *testing.T, dirs map[string]string) []byte {
	var packed bytes.Buffer
	// With a window that spans the replicas, their copies take almost no space.
	compressor, err := zstd.NewWriter(&packed, zstd.WithEncoderLevel(zstd.SpeedBestCompression), zstd.WithWindowSize(32<<20))
	noError(t, err)
	archive := tar.NewWriter(compressor)
	for _, name := range slices.Sorted(maps.Keys(dirs)) {
		noError(t, fs.WalkDir(os.DirFS(dirs[name]), ".", func(file string, entry fs.DirEntry, err error) error {
			switch {
			case err != nil:
				return err
			case entry.IsDir():
				return archive.WriteHeader(&tar.Header{Typeflag: tar.TypeDir, Name: path.Join(name, file), Mode: 0o700})
			case file == "reserve":
				// It is only ballast, and the node creates it again.
				return nil
			}
			content := readFile(t, dirs[name], file)
			if strings.Contains(content, dirs[name]) {
				t.Fatalf("%s of node %s contains the path of its data directory", file, name)
			}
			noError(t, archive.WriteHeader(&tar.Header{Name: path.Join(name, file), Mode: 0o600, Size: int64(len(content))}))
			_, err = io.WriteString(archive, content)
			return err
		}))
	}
	noError(t, archive.Close())
	noError(t, compressor.Close())
	return packed.Bytes()
}

// unpack extracts those directories of an archive that are keys of dirs.
func unpack(t *testing.T, file string, dirs map[string]string) {
	decompressor, err := zstd.NewReader(strings.NewReader(readFile(t, file)))
	noError(t, err)
	defer decompressor.Close()
	archive := tar.NewReader(decompressor)
	for {
		header, err := archive.Next()
		if errors.Is(err, io.EOF) {
			return
		}
		noError(t, err)
		name, rest, _ := strings.Cut(header.Name, "/")
		if dirs[name] == "" {
			continue
		}
		target := filepath.Join(dirs[name], rest)
		if header.Typeflag == tar.TypeDir {
			noError(t, os.MkdirAll(target, 0o700))
			continue
		}
		content := make([]byte, header.Size)
		_, err = io.ReadFull(archive, content)
		noError(t, err)
		noError(t, os.WriteFile(target, content, 0o600))
	}
}

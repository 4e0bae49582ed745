package meta_test

import (
	"path"
	"path/filepath"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const libraryModule = "github.com/watermillidempotent/watermill-idempotent/"

func TestImportsFollowTheLayersOfTheDesign(t *testing.T) {
	t.Parallel()
	layers, packages := documentedLayers(t), libraryPackages(t)
	for folder := range layers {
		require.DirExists(t, filepath.Join(root, folder), "the package map in docs/design.md is out of date")
	}
	for importer, files := range packages {
		own := layers[importer]
		if own.depth == 0 {
			t.Errorf("%s is in no layer; add it to the package map in docs/design.md", importer)
			continue
		}
		for _, file := range files {
			for _, spec := range file.Imports {
				imported, isOurs := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), libraryModule)
				if other := layers.of(imported); isOurs && other.depth < own.depth {
					t.Errorf("%s (%s) imports %s from a higher layer (%s)", importer, own.name, imported, other.name)
				}
			}
		}
	}
}

func TestNoPlainMiddlewareImportsAnother(t *testing.T) {
	t.Parallel()
	const parent = "internal/engine/plain/"
	packages, middlewares := libraryPackages(t), []string{"failure", "partition", "transact"}
	for _, importer := range middlewares {
		require.NotEmpty(t, packages[parent+importer])
		for _, file := range packages[parent+importer] {
			for _, spec := range file.Imports {
				imported := strings.TrimPrefix(strings.Trim(spec.Path.Value, `"`), libraryModule+parent)
				require.NotContains(t, middlewares, imported, "%s must tell it through package plain", importer)
			}
		}
	}
}

type layer struct {
	name  string
	depth int // 1 at the top
}

// layerMap has the layer of each folder in the package map.
type layerMap map[string]layer

// of returns the layer of a folder. For one that the map omits, such as a helper in testutil, that is its parent's layer.
func (m layerMap) of(folder string) layer {
	if found, isListed := m[folder]; isListed || folder == "." {
		return found
	}
	return m.of(path.Dir(folder))
}

// folderLine matches a line of the tree: its indentation, the folder, and the number and name of its layer, if any.
var folderLine = regexp.MustCompile(`(?m)^( *)(\w+)/(?: +(\d) (\w+))?`)

// documentedLayers reads the package map, which indents each folder by two spaces more than its parent.
func documentedLayers(t *testing.T) layerMap {
	t.Helper()
	_, section, _ := strings.Cut(read(t, "docs/design.md"), "\n## Package map\n")
	_, tree, _ := strings.Cut(section, "```text\n")
	tree, _, _ = strings.Cut(tree, "```")
	layers := layerMap{}
	var parts []string
	for _, line := range folderLine.FindAllStringSubmatch(tree, -1) {
		indentation, name, depth, layerName := line[1], line[2], line[3], line[4]
		require.LessOrEqual(t, len(indentation)/2, len(parts), "%s is indented too far", name)
		parts = append(parts[:len(indentation)/2], name)
		folder := path.Join(parts...)
		layers[folder] = layers.of(path.Dir(folder))
		if depth != "" {
			layers[folder] = layer{name: layerName, depth: int(depth[0] - '0')}
		}
	}
	return layers
}

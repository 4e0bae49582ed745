package meta_test

import (
	"path"
	"regexp"
	"strings"
	"testing"

	"github.com/stretchr/testify/require"
)

const libraryModule = "github.com/watermillidempotent/watermill-idempotent/"

func TestImportsFollowTheLayersOfTheDesign(t *testing.T) {
	t.Parallel()
	layers, packages := documentedLayers(t), libraryPackages(t)
	for name := range layers {
		require.Contains(t, packages, strings.TrimSuffix(name, "/*"), "the package map in docs/design.md is out of date")
	}
	for importer, files := range packages {
		own, isListed := layers.of(importer)
		if !isListed {
			t.Errorf("%s is in no layer; add it to the package map in docs/design.md", importer)
			continue
		}
		for _, file := range files {
			for _, spec := range file.Imports {
				imported, isOurs := strings.CutPrefix(strings.Trim(spec.Path.Value, `"`), libraryModule)
				if other, isListed := layers.of(imported); isOurs && isListed && other.depth < own.depth {
					t.Errorf("%s (%s) imports %s from a higher layer (%s)", importer, own.name, imported, other.name)
				}
			}
		}
	}
}

type layer struct {
	name  string
	depth int // 1 at the top
}

// layerMap has the layer of each package. A name that ends with /* stands for the subpackages that are not listed.
type layerMap map[string]layer

func (m layerMap) of(name string) (layer, bool) {
	if found, ok := m[name]; ok {
		return found, true
	}
	found, ok := m[path.Dir(name)+"/*"]
	return found, ok
}

var (
	packageRow  = regexp.MustCompile("(?m)^\\|([^|]*)\\| (`[^|]*)\\|")
	packageName = regexp.MustCompile("`([^`]+)`")
)

// documentedLayers reads the package map. A row without a layer belongs to the one above it.
func documentedLayers(t *testing.T) layerMap {
	t.Helper()
	_, section, _ := strings.Cut(read(t, "docs/design.md"), "\n## Package map\n")
	section, _, _ = strings.Cut(section, "\n## ")
	layers, current := layerMap{}, layer{}
	for _, row := range packageRow.FindAllStringSubmatch(section, -1) {
		if name := strings.TrimSpace(row[1]); name != "" {
			current = layer{name: name, depth: current.depth + 1}
		}
		for _, name := range packageName.FindAllStringSubmatch(row[2], -1) {
			layers[name[1]] = current
		}
	}
	require.Greater(t, current.depth, 1, "docs/design.md has no table of layers")
	return layers
}

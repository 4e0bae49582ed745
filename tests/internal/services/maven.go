package services

import (
	"context"
	"fmt"
	"os"
	"path/filepath"
)

const kafkaPOM = `<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>services</groupId><artifactId>kafka</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>%s</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
`

// fetchKafka returns the function for software.fetch that downloads a release.
func fetchKafka(version string) func(context.Context, cache, location) error {
	return func(ctx context.Context, c cache, at location) error { return fetchKafkaJars(ctx, c, at, version) }
}

// fetchKafkaJars downloads the jars of the Kafka server.
func fetchKafkaJars(ctx context.Context, c cache, at location, version string) error {
	_, err := c.entry(ctx, "kafka-"+version, func(dir string) error {
		if err := os.Mkdir(dir, 0o750); err != nil {
			return err
		}
		pom := filepath.Join(dir, "pom.xml")
		if err := os.WriteFile(pom, fmt.Appendf(nil, kafkaPOM, version), 0o600); err != nil {
			return err
		}
		return run(ctx, []string{"PATH=" + at.searchPath()}, at.find("mvn"), "-q", "-B", "-f", pom,
			"org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies",
			"-Dmaven.repo.local="+filepath.Join(c.dir, "maven"), "-DoutputDirectory="+dir, "-DincludeScope=runtime")
	})
	return err
}

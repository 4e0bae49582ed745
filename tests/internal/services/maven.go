package services

import (
	"context"
	"os"
	"path/filepath"
)

const kafkaPOM = `<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <groupId>services</groupId><artifactId>kafka</artifactId><version>1</version>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>` + kafkaVersion + `</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>
`

// fetchKafka downloads the jars of the Kafka server.
func fetchKafka(ctx context.Context, c cache, at location) error {
	_, err := c.entry(ctx, kafkaFolder, func(dir string) error {
		if err := os.Mkdir(dir, 0o750); err != nil {
			return err
		}
		pom := filepath.Join(dir, "pom.xml")
		if err := os.WriteFile(pom, []byte(kafkaPOM), 0o600); err != nil {
			return err
		}
		return run(ctx, []string{"PATH=" + at.searchPath()}, at.find("mvn"), "-q", "-B", "-f", pom,
			"org.apache.maven.plugins:maven-dependency-plugin:3.8.1:copy-dependencies",
			"-Dmaven.repo.local="+filepath.Join(c.dir, "maven"), "-DoutputDirectory="+dir, "-DincludeScope=runtime")
	})
	return err
}

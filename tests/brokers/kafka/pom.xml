<?xml version="1.0" encoding="UTF-8"?>
<!-- The class path of the broker and its Java client. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>atone.tests</groupId>
  <artifactId>kafka-classpath</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <dependencies>
    <dependency><groupId>org.apache.kafka</groupId><artifactId>kafka_2.13</artifactId><version>4.4.0</version></dependency>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-simple</artifactId><version>1.7.36</version></dependency>
  </dependencies>
</project>

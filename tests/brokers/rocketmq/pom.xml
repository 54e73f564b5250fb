<?xml version="1.0" encoding="UTF-8"?>
<!-- The class path of the broker and its Java client. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>atone.tests</groupId>
  <artifactId>rocketmq-classpath</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <dependencies>
    <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-namesrv</artifactId><version>5.5.1</version></dependency>
    <dependency><groupId>org.apache.rocketmq</groupId><artifactId>rocketmq-broker</artifactId><version>5.5.1</version></dependency>
  </dependencies>
</project>

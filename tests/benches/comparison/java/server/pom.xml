<?xml version="1.0" encoding="UTF-8"?>
<!-- The class path of Seata's server. This is io.seata 2.0.0, because org.apache.seata publishes no server.
     As published it does not start: it resolves to an alpha of slf4j and two bindings. The pin and the exclusions fix that. -->
<project>
  <modelVersion>4.0.0</modelVersion>
  <groupId>atone.bench</groupId>
  <artifactId>seata-server-classpath</artifactId>
  <version>1</version>
  <packaging>pom</packaging>
  <dependencies>
    <dependency><groupId>org.slf4j</groupId><artifactId>slf4j-api</artifactId><version>1.7.36</version></dependency>
    <dependency><groupId>com.fasterxml.jackson.core</groupId><artifactId>jackson-databind</artifactId><version>2.13.5</version></dependency>
    <dependency><groupId>io.seata</groupId><artifactId>seata-config-core</artifactId><version>2.0.0</version></dependency>
    <dependency><groupId>io.seata</groupId><artifactId>seata-discovery-core</artifactId><version>2.0.0</version></dependency>
    <!-- For the database store. Seata's own Connector/J 5.1 cannot authenticate with MySQL 9. -->
    <dependency>
      <groupId>com.mysql</groupId><artifactId>mysql-connector-j</artifactId><version>9.1.0</version>
      <exclusions>
        <exclusion><groupId>com.google.protobuf</groupId><artifactId>protobuf-java</artifactId></exclusion>
      </exclusions>
    </dependency>
    <dependency>
      <groupId>io.seata</groupId><artifactId>seata-server</artifactId><version>2.0.0</version>
      <exclusions>
        <exclusion><groupId>io.seata</groupId><artifactId>seata-config-all</artifactId></exclusion>
        <exclusion><groupId>io.seata</groupId><artifactId>seata-discovery-all</artifactId></exclusion>
        <exclusion><groupId>org.slf4j</groupId><artifactId>slf4j-log4j12</artifactId></exclusion>
        <exclusion><groupId>mysql</groupId><artifactId>mysql-connector-java</artifactId></exclusion>
      </exclusions>
    </dependency>
  </dependencies>
</project>

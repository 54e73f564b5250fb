<project xmlns="http://maven.apache.org/POM/4.0.0">
  <modelVersion>4.0.0</modelVersion>
  <parent>
    <groupId>atone</groupId>
    <artifactId>atone-parent</artifactId>
    <version>0.8.0</version>
  </parent>
  <artifactId>atone-core</artifactId>
  <description>Global transactions for JDBC, through the Atone proxy</description>
  <!-- Only the adapters for these libraries need them. -->
  <dependencies>
    <dependency>
      <groupId>com.alibaba</groupId>
      <artifactId>druid</artifactId>
      <version>1.2.28</version>
      <optional>true</optional>
    </dependency>
    <dependency>
      <groupId>io.grpc</groupId>
      <artifactId>grpc-api</artifactId>
      <version>1.85.1</version>
      <optional>true</optional>
    </dependency>
    <dependency>
      <groupId>org.apache.dubbo</groupId>
      <artifactId>dubbo</artifactId>
      <version>3.3.7</version>
      <optional>true</optional>
    </dependency>
  </dependencies>
</project>

import org.apache.rocketmq.acl.common.AclClientRPCHook;
import org.apache.rocketmq.acl.common.SessionCredentials;
import org.apache.rocketmq.client.consumer.DefaultMQPullConsumer;

/** Prints the topic "events". */
public class Consume {
  @SuppressWarnings("deprecation") // The newer consumers cannot tell where a queue ends.
  public static void main(String[] args) throws Exception {
    var consumer =
        new DefaultMQPullConsumer(
            "check", new AclClientRPCHook(new SessionCredentials("atone", "sesame")));
    consumer.setNamesrvAddr(args[0]);
    consumer.start();
    try {
      for (var queue : consumer.fetchSubscribeMessageQueues("events")) {
        for (long offset = 0; offset < consumer.maxOffset(queue); ) {
          var pulled = consumer.pull(queue, "*", offset, 32);
          for (var message : pulled.getMsgFoundList()) {
            var body = new String(message.getBody());
            System.out.println(
                String.join(
                    " ",
                    "message",
                    message.getKeys(),
                    message.getMsgId(),
                    message.getTags(),
                    body));
          }
          offset = pulled.getNextBeginOffset();
        }
      }
    } finally {
      consumer.shutdown();
    }
  }
}

// Handles the messages for "billing" from the outbox in docs/outbox.md. Needs Java 17 and Maven:
//
//     mvn -q dependency:copy-dependencies
//     java -cp 'target/dependency/*' Billing.java nats://127.0.0.1:4222
//
// Start any number of replicas. Each partition has a durable consumer that delivers one message at
// a time, to any replica, so each key stays in order. Delivery is at least once.

import io.nats.client.*;
import io.nats.client.api.*;
import io.nats.client.support.*;
import java.io.ByteArrayOutputStream;
import java.time.Duration;
import java.util.concurrent.*;

public class Billing {
  static final Duration ACK_WAIT = Duration.ofSeconds(15);
  static final ScheduledExecutorService TIMER = Executors.newSingleThreadScheduledExecutor();

  /** Your code. If it throws, the message is retried, and its partition waits. */
  static void bill(String id, String key, byte[] body) throws Exception {
    System.out.println(key + " " + id + " " + body.length);
  }

  public static void main(String[] arguments) throws Exception {
    String url = arguments.length > 0 ? arguments[0] : Options.DEFAULT_URL;
    try (Connection nats = Nats.connect(Options.builder().server(url).maxReconnects(-1).build())) {
      StreamContext stream = nats.getStreamContext("cs");
      for (int partition = 0, count = partitions(stream); partition < count; partition++) {
        ConsumerContext consumer = stream.createOrUpdateConsumer(ConsumerConfiguration.builder()
            .durable("java-billing-" + partition)
            .filterSubject("cs.outbox.billing.*." + partition)
            .ackPolicy(AckPolicy.Explicit)
            .ackWait(ACK_WAIT) // after a crash, another replica continues this much later
            .maxAckPending(1) // keeps the order
            .build());
        consumer.consume(message -> handle(nats, message)); // in a thread of its own
      }
      Thread.currentThread().join();
    }
  }

  /** Returns the N of {partition:N:key}. Restart the replicas when it changes. */
  static int partitions(StreamContext stream) throws Exception {
    JsonValue marker = JsonParser.parse(stream.getLastMessage("cs_position.outbox").getData());
    JsonValue partitions = marker.map.get("settings").map.get("keyPartitions");
    if (partitions == null) throw new IllegalStateException("NATS_SUBJECT lacks {partition:16:key}");
    return partitions.map.get("count").i;
  }

  static void handle(Connection nats, Message message) {
    // Without these reports, a slow call would be repeated elsewhere, and could be overtaken.
    long everyMs = ACK_WAIT.toMillis() / 5;
    Future<?> reports = TIMER.scheduleAtFixedRate(message::inProgress, everyMs, everyMs, TimeUnit.MILLISECONDS);
    try {
      var headers = message.getHeaders();
      bill(headers.getFirst("ce-subject"), headers.getFirst("Mnc-Key"), bodyOf(nats, message));
      message.ack();
    } catch (Exception error) {
      long attempt = message.metaData().deliveredCount();
      System.err.println("attempt " + attempt + " at message " + message.metaData().streamSequence() + " failed: " + error);
      message.nakWithDelay(Duration.ofSeconds(1L << Math.min(attempt - 1, 6)));
    } finally {
      reports.cancel(false);
    }
  }

  /** A body beyond max_payload is in the object store, and the message refers to it. */
  static byte[] bodyOf(Connection nats, Message message) throws Exception {
    if (!message.getHeaders().containsKey("Mnc-Payload")) return message.getData();
    var reference = JsonParser.parse(message.getData()).map.get("payload").map;
    var body = new ByteArrayOutputStream();
    nats.objectStore(reference.get("bucket").string).get(reference.get("object").string, body);
    return body.toByteArray();
  }
}

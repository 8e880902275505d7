// What tools/build_jaeger.sh builds: Jaeger all-in-one for the tests. go.sum pins its dependencies.
module meshfold.example/jaeger

go 1.23.0

require github.com/jaegertracing/jaeger v1.62.0

replace github.com/Shopify/sarama => github.com/Shopify/sarama v1.33.0
